"""Reads the outbox by polling, without a replication slot. Start at ``session``.

A poll is the set of outbox rows that committed between two snapshots. Each poll is
recorded in the poll table, ``walferry_poll``, before its events are published. Events
are numbered consecutively across polls, and that event number takes the place of an
LSN.

Polls select rows by the column ``txid``, which defaults to the id of the inserting
transaction. A row has a *copied* ``txid`` if it was inserted with that of an earlier
transaction, as by ``INSERT ... SELECT *``. No poll selects such a row. To recognize it
later, the relay stores a *receipt*, which is a hash, for each row that it does read;
see :mod:`cdc.table.catalog.receipts`.
"""
