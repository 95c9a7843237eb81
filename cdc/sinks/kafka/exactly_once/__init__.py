"""Exactly-once delivery: fence earlier producers, then read back what they wrote.

Start with ``takeover``.
"""
