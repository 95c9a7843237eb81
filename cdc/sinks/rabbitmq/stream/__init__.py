"""Publishes to a RabbitMQ stream, where the broker discards duplicates.

Start at ``sink``.
"""
