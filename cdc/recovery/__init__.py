"""Publishes rows from the outbox table instead of the stream.

Resnapshot, backfill and replay all use :mod:`cdc.recovery.publisher`; start there.
``triage`` decides which rows are sent, ``published_ids`` knows which the sink already
holds, and ``parked`` implements the commands for parked events.
"""
