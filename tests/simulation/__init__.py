"""A seeded simulation of the real ``Sender`` against many receivers, on virtual time.

``python -m tests.simulation FIRST COUNT`` runs seeds, and prints those that fail.
"""
