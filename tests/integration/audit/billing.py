"""A consumer whose past a test arranges, for ``cdc audit --inbox``."""

import asyncio
from dataclasses import dataclass

import psycopg

from tests.integration.audit.stage import ask
from tests.relays.harness import Relay
from walferry import Inbox, Message, PermanentError
from walferry.__main__ import main

REQUIREMENT = 3


async def write(source, count=1, *, age="1 hour", kind="Placed", aggregate="order"):
    """Insert rows that seem to be of this age, and return their ids."""
    rows = await source.fetch(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, payload, created_at)"
        " SELECT %s, 'k' || n, %s, '{}', now() - %s::interval"
        " FROM generate_series(1, %s::int) n RETURNING id::text",
        aggregate,
        kind,
        age,
        count,
    )
    return [row["id"] for row in rows]


def _refuse(_connection, _event):
    raise PermanentError("invalid")


@dataclass
class Consumer:
    """An inbox in the database of ``shop``."""

    shop: Relay
    name: str = "billing"

    @property
    def command(self):
        return "audit", "--inbox", self.shop.source.dsn, "--consumer", self.name

    async def begin(self, ago="30 days"):
        """Give it an oldest id."""
        await self.shop.source.execute(Inbox.create_table())
        await self.apply("first", ago=ago)
        return self

    async def apply(self, *ids, ago="0"):
        await self.shop.source.execute(
            "INSERT INTO walferry_inbox"
            " SELECT %s, unnest(%s::text[]), now() - %s::interval",
            self.name,
            list(ids),
            ago,
        )

    def park(self, event_id):
        headers = (("id", event_id.encode()),)
        message = Message(topic="order", key=None, value=b"{}", headers=headers)
        with psycopg.connect(self.shop.source.dsn, autocommit=True) as connection:
            assert Inbox(self.name).process(connection, message, _refuse) == "parked"

    async def discard(self, event_id):
        self.park(event_id)
        await self.operate("discard", event_id)

    async def operate(self, verb, *options):
        command = ["inbox", verb, self.name, *options]
        await asyncio.to_thread(main, [*command, "--dsn", self.shop.source.dsn])

    async def forget(self, event_id):
        query = "DELETE FROM walferry_inbox WHERE event_id = %s"
        await self.shop.source.execute(query, event_id)

    async def audit(self, *options, **more):
        return await ask(self.shop, *self.command, *options, **more)
