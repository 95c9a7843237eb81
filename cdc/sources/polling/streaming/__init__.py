"""Polls the outbox. Start at ``session``, which reads the rows through ``stream``."""
