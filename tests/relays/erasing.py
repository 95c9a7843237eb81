"""A relay and a consumer that withhold events, for the tests of `cdc erase`."""

import asyncio
import json

import psycopg

from tests.relays.process import cdc
from tests.relays.to_file import FileRelay
from tests.waiting import eventually
from walferry import Inbox, PermanentError
from walferry.inbox.message import published_message

_INSERT = """
INSERT INTO {table} (aggregatetype, aggregateid, type, payload, headers)
SELECT %s, %s, %s, '{{}}', %s FROM generate_series(1, %s) RETURNING id::text
"""


def fail(_connection, _event):
    raise PermanentError


class Shop(FileRelay):
    """An event of the type Invalid cannot be mapped, so the relay rejects it."""

    async def emit(self, aggregate, key, event_type="Made", table="outbox", count=1):
        """Insert events; return the id of the first."""
        headers = "[1]" if event_type == "Invalid" else None
        values = aggregate, key, event_type, headers, count
        return await self.source.value(_INSERT.format(table=table), *values)

    async def store(self, topic, key, event_id, event_type="Made", inbox=None):
        """Let the consumer billing park a message."""
        headers = {"id": event_id, "type": event_type}
        message = published_message(topic, key, "{}", headers)

        def process():
            with psycopg.connect(self.source.dsn, autocommit=True) as connection:
                (inbox or Inbox("billing")).process(connection, message, fail)

        await asyncio.to_thread(process)

    async def erase(self, *arguments, code=0, inbox=None):
        """Run the command with the inbox, and return its JSON."""
        command = "erase", *arguments, "--inbox", inbox or self.source.dsn, "--json"
        found, out, err = await cdc(*command, settings=self.settings(), deadline_s=90)
        assert found == code, out + err
        return json.loads(out)

    async def rows(self, table="outbox"):
        query = f"SELECT aggregatetype || ' ' || aggregateid AS name FROM {table}"
        return sorted(row["name"] for row in await self.source.fetch(query))

    async def stored(self):
        rows = await self.source.fetch("SELECT event_id FROM walferry_inbox_failed")
        return {row["event_id"] for row in rows}

    async def withheld(self, *options):
        listed = await self.succeeds("parked", "list", "--json", *options)
        return {event["id"] for event in json.loads(listed)}

    async def is_blocked(self, words):
        """Wait until a statement with these words waits for a lock; return its pid."""
        query = """SELECT max(pid) FROM pg_stat_activity WHERE wait_event_type = 'Lock'
            AND datname = current_database() AND strpos(query, %s) > 0"""
        return await eventually(lambda: self.source.value(query, words), 60)


def counts(result):
    """Return the number of events for each place and type."""
    return {(one["place"], one["type"]): one["count"] for one in result["events"]}
