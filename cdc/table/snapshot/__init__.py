"""Reads outbox rows from one database snapshot. Start at ``reader``."""
