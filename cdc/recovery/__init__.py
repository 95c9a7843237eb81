"""Publishes rows from the outbox table instead of the stream.

A resnapshot publishes the rows that a lost slot missed, a backfill those of a newly
added table, and a replay those that an operator selects. All three use
:mod:`cdc.recovery.publisher`; start there. ``triage`` decides which rows are sent,
``published_ids`` knows which the sink already holds, ``compaction`` finds those
that are outdated, and ``parked`` implements the commands for parked (dead-lettered)
events.
"""
