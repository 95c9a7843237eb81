"""Emits a snapshot of each order whose row in the projection is wrong.

It stops the checkout while it holds its lock, so prefer fill.py wherever that works.

SHOP_URL is the shop's database, with a role that may insert and delete outbox rows.
DATABASE_URL is the projection's. First follow "Reconciling a projection" in
docs/operating-a-consumer.md.

It prints each order that is wrong, missing, or no longer in the shop. Under live
traffic, it also prints orders whose latest events have not arrived yet. Snapshots do no
harm, so repeat the script after a lock timeout, and once the consumer has caught up. An
order that is printed every time, without having changed, points to a bug or to a parked
event.

When you adapt it:

- A snapshot must have the topic and key of the order's other events, whose writers must
  lock the order's row before they emit.
- Each snapshot waits for the outbox's open transactions, and blocks its writers for up
  to two seconds. Beside slow writers, the script sends about 11 rows per second.
- An order that the shop's table lacks is deleted from the projection. If the shop
  archives orders, read the archive too.
- It reads both tables into memory. For millions of rows, compare one range of ids at a
  time.
- It corrects only state. An email or a payment that a wrong event has caused needs its
  own remedy.
"""
# ruff: noqa: T201

import os

import psycopg

from walferry import emit

ORDER = "SELECT to_jsonb(orders) FROM orders WHERE id = %s"


def send_snapshot(shop: psycopg.Connection, key: str) -> None:
    """Emit the order's current state, behind its earlier events."""
    with shop.transaction():
        shop.execute("SET LOCAL lock_timeout = '2s'")
        # Fails, rather than report a hidden order as deleted.
        shop.execute("SET LOCAL row_security = off")
        # Waits for all who have emitted, so the row reflects just the earlier events.
        shop.execute("LOCK outbox IN EXCLUSIVE MODE")
        row = shop.execute(ORDER, [key]).fetchone()
        emit(shop, "order", key, "OrderSnapshot", {"order": row and row[0]})


with (
    psycopg.connect(os.environ["SHOP_URL"], autocommit=True) as shop,
    psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as reports,
):
    actual = set(reports.execute("SELECT id, total FROM order_total"))
    expected = set(shop.execute("SELECT id, total FROM orders"))
    for key in sorted({key for key, _ in actual ^ expected}):
        send_snapshot(shop, key)
        print(key)
