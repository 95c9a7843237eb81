"""Reads the outbox by polling, without a replication slot. Start at ``session``.

A poll is the set of outbox rows that committed between two snapshots. Each poll is
recorded in the poll table before its events are published. Events are numbered
consecutively across polls, and that event number takes the place of an LSN.
"""
