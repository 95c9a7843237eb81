"""Copies the orders that are named as arguments, or else all, into the projection.

SHOP_URL is the shop's primary, with a role that may read the orders and the outbox.
DATABASE_URL is the projection's. First follow "Filling a projection" in
docs/operating-a-consumer.md.

It holds the ids in memory. For millions, pass a generator that reads them from a
server-side cursor, such as ``shop.cursor("ids", withhold=True)``.
"""

import logging
import os
import sys

import psycopg

from walferry import Inbox


def copy(reports: psycopg.Connection, shop: psycopg.Connection, ids: list[str]) -> None:
    """Replace whatever the projection has for these orders."""
    rows = shop.execute("SELECT id, total FROM orders WHERE id = ANY (%s)", [ids])
    reports.execute("DELETE FROM order_total WHERE id = ANY (%s)", [ids])
    reports.cursor().executemany("INSERT INTO order_total VALUES (%s, %s)", rows)


logging.basicConfig(level=logging.INFO)  # shows the progress
with (
    psycopg.connect(os.environ["SHOP_URL"], autocommit=True) as shop,
    psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as reports,
):
    ids = sys.argv[1:] or sorted(
        {key for (key,) in shop.execute("SELECT id FROM orders")}
        | {key for (key,) in reports.execute("SELECT id FROM order_total")}
    )
    Inbox("reports").fill(
        reports, shop, copy, aggregate_type="order", types=["ItemAdded"], keys=ids
    )
