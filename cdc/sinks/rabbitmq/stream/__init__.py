"""Publishes over RabbitMQ's stream protocol, whose broker drops duplicates.

Start at ``sink``.
"""
