"""Reads outbox rows from one database snapshot, rather than from the stream.

Start at ``reader``. ``bounds`` says which rows to read, ``order`` approximates their
commit order, and ``query`` turns both into SQL.
"""
