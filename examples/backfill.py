"""Fills the new column ``orders.currency`` in batches, with an event for each order.

Each batch locks its orders before it emits, which keeps each order's events in
sequence. Changes and events commit together, so after an interruption, run the job
again: it emits nothing twice. Lengthen the pause if the lag in ``cdc status`` grows.

DATABASE_URL=postgresql://... python backfill.py
"""

import os
import time

import psycopg

from walferry import emit_many

FILL = """
UPDATE orders SET currency = 'EUR' WHERE id = ANY (ARRAY(
    SELECT id FROM orders WHERE id > %s AND currency IS NULL
    ORDER BY id LIMIT 5000 FOR UPDATE
)) RETURNING id
"""


def fill(connection: psycopg.Connection, after: int) -> int | None:
    """Commit one batch, and return its last id, or None at the end."""
    with connection.transaction():
        ids: list[int] = [row[0] for row in connection.execute(FILL, [after])]
        events = [("order", key, "CurrencySet", {"currency": "EUR"}) for key in ids]
        emit_many(connection, events)
    return max(ids, default=None)


with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as connection:
    last = fill(connection, 0)
    while last is not None:
        time.sleep(0.5)  # lets the relay and the consumers keep up
        last = fill(connection, last)
