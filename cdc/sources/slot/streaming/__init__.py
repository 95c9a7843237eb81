"""Streams the slot. Start at ``session``, which reads the WAL through ``stream``."""
