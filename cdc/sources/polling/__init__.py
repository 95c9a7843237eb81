"""Reads the outbox by polling, without a replication slot. Start at ``session``."""
