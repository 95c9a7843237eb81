"""Reads the outbox through a logical replication slot. Start at ``session``."""
