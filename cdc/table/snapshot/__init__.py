"""Reads outbox rows from one database snapshot, rather than from the stream.

Start at ``reader``. ``bounds`` says which rows to read, ``order`` approximates their
commit order, and ``query`` turns both into SQL. ``old_poller``, ``condition`` and
``unknown_order`` check the rows before a relay's first start sends them.
"""
