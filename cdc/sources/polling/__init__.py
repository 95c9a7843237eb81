"""Reads the outbox by polling, without a replication slot. Start at ``session``.

A poll is the set of outbox rows that committed between two snapshots. Each poll is
recorded in the poll table before its events are published. Events are numbered
consecutively across polls, and that event number takes the place of an LSN.

A *copy* is a row that was inserted with the ``txid`` of an earlier transaction, as by
``INSERT ... SELECT *``. No poll selects it; :mod:`cdc.table.catalog.receipts` explains
how it is recognized.
"""
