"""Publishes rows from the outbox table instead of the stream.

A resnapshot publishes the rows that a lost slot missed, a backfill those of a newly
added table, and a replay those that an operator selects. All three use
:mod:`cdc.recovery.publisher`; start there.

``selection`` reads the rows, and ``triage`` decides which are sent: ``published_ids``
knows which the sink already holds, ``row_identity`` recognizes those that wait in the
slot, and ``compaction`` finds those that are outdated. ``delivery`` sends them, and
``retries`` says for how long it keeps trying.

A row is *withheld* if it is deliberately not sent, usually because its event is parked
or skipped. :mod:`cdc.position` defines horizon, gap and epoch.

A cursor cannot rewind as a slot can, so ``delivery`` keeps unacknowledged rows in
memory, and after a failure replaces only the sink's session.
"""
