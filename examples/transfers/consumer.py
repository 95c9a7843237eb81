"""Applies both halves of each transfer from bank.py in one transaction.

Readers of ``balance`` never see half a transfer or an overdrawn account, provided that
opening balances are events too. The price is that a ledger's events are applied one at
a time, and wait behind one that fails.

Its database needs tables.sql and the inbox's tables.
"""

import os
from contextlib import closing

from confluent_kafka import Consumer
from psycopg import Connection
from psycopg_pool import ConnectionPool

from walferry import Inbox, Message, hold
from walferry.inbox import confluent_settings

ADD = """
INSERT INTO balance VALUES (%s, %s) ON CONFLICT (account)
DO UPDATE SET cents = balance.cents + excluded.cents
"""


def apply(connection: Connection, event: Message) -> None:
    """Debit the payer, and credit the payee."""
    transfer = event.json()
    connection.execute(ADD, [transfer["payer"], -transfer["cents"]])
    connection.execute(ADD, [transfer["payee"], transfer["cents"]])


settings = confluent_settings(
    {"bootstrap.servers": os.environ["KAFKA"], "group.id": "balances"}
)
pool = ConnectionPool(os.environ["DATABASE_URL"], reconnect_timeout=10, open=False)
with pool, closing(Consumer(settings)) as consumer:
    consumer.subscribe(["outbox.event.ledger"])
    Inbox("balances").run(consumer, pool, {"Transferred": apply, "*": hold})
