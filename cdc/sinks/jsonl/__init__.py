"""Writes events as JSON lines, to a file or stdout. Start at ``sink``."""
