"""A shop whose items have prices, and a search service that is filled with them."""

import json
from dataclasses import dataclass

import psycopg

from walferry import Inbox, Message, emit
from walferry.inbox.message import with_ordering_key

INBOX = Inbox("search", attempts=1)
ITEMS = "CREATE TABLE item (id text PRIMARY KEY, price int)"
RAISE = """
INSERT INTO item VALUES (%s, 1) ON CONFLICT (id) DO UPDATE SET price = item.price + 1
"""
PRICES = "SELECT id, price FROM item ORDER BY id"


def copy(search, shop, keys):
    texts = list(map(str, keys))
    rows = shop.execute("SELECT id, price FROM item WHERE id = ANY (%s)", [texts])
    search.execute("DELETE FROM item WHERE id = ANY (%s)", [texts])
    search.cursor().executemany("INSERT INTO item VALUES (%s, %s)", rows)


def handle(search, event):
    search.execute(RAISE, [event.key_text])


def raise_price(shop, key, kind="PriceRaised", aggregate="item"):
    """Change a price, and return its event as a broker would deliver it."""
    with shop.transaction():
        event_id = emit(shop, aggregate, key, kind, {})
        shop.execute(RAISE, [key])
    return message(event_id, key, kind)


def message(event_id, key, kind="PriceRaised"):
    headers = ("id", str(event_id).encode()), ("type", kind.encode())
    found = Message(key=str(key).encode(), value=b"{}", headers=headers)
    return with_ordering_key(found, found.key)


@dataclass
class Services:
    """Both databases. The test delivers the events, in place of a broker."""

    shop_dsn: str
    search_dsn: str
    shop: psycopg.Connection
    search: psycopg.Connection

    def stock(self, count):
        """Add items that are older than any event."""
        self.shop.execute(
            "INSERT INTO item SELECT n, 100 FROM generate_series(1, %s) AS n", [count]
        )

    def raise_price(self, key, **more):
        return raise_price(self.shop, key, **more)

    def emit_many(self, keys, kind="PriceRaised"):
        """Commit events that change nothing, in one transaction."""
        self.shop.execute(
            "INSERT INTO outbox (aggregatetype, aggregateid, type)"
            " SELECT 'item', json_array_elements_text(%s), %s",
            [json.dumps(keys), kind],
        )

    def deliver(self, *events, handler=handle):
        return [INBOX.process(self.search, event, handler) for event in events]

    def fill(self, keys, function=copy, *, search=None, shop=None, **options):
        """Fill on new connections, unless others are given."""
        options = {"aggregate_type": "item", "types": ["PriceRaised"]} | options
        options = {"keys": keys, "is_caught_up": True} | options
        if search and shop:
            return INBOX.fill(search, shop, function, **options)
        with (
            psycopg.connect(self.search_dsn) as ours,
            psycopg.connect(self.shop_dsn) as theirs,
        ):
            return INBOX.fill(search or ours, shop or theirs, function, **options)

    def prices(self):
        return dict(self.search.execute(PRICES).fetchall())

    def recorded(self):
        return self.search.execute("SELECT count(*) FROM walferry_inbox").fetchone()[0]

    def assert_equal(self):
        assert self.prices() == dict(self.shop.execute(PRICES).fetchall())
