"""Reads the outbox through a logical replication slot.

Start at ``session``, which is one attempt to stream. It takes the relay's lock through
``lease``, and reads the WAL through ``stream``. ``relations`` maps the WAL's relations
to outbox tables, and ``publication_monitor`` detects rows that the publication omits.

``resnapshot`` recovers from a lost slot, and ``adopt`` accepts another server.
``setup`` has this source's part of ``cdc check`` and ``cdc init``. ``kind`` connects
all of these to the rest of the relay.
"""
