"""Some keys of a history, whose effects ``Inbox.fill()`` computes from the outbox.

Their events never fail for good, as the checker allows no effect for one that does.
"""

import asyncio
from uuid import uuid4

import psycopg

from tests.histories.checker import Event
from tests.histories.consumer import INBOX
from walferry import Inbox

PROCESS = "fill"
"""Stands for the consumer's name in the copied effects."""

_KEYS = "filled 0", "filled 1", "filled é"
_TYPES = "Placed", "Paid"
_READ = """
SELECT id::text, aggregateid, payload::text,
    row_number() OVER (PARTITION BY aggregateid ORDER BY seq)
FROM outbox WHERE aggregateid = ANY (%s) ORDER BY seq
"""
_WRITE = "INSERT INTO effect VALUES (DEFAULT, %s, %s, %s, 0, %s, %s)"


class Filling:
    """The keys belong to the first source."""

    def __init__(self, producer_dsn, consumer_dsn, source):
        self._dsns, self._source = (consumer_dsn, producer_dsn), source
        self._rounds = 0

    def events(self):
        """Return an event for each key: a quick, a slow and a flaky one in turn."""
        self._rounds += 1
        payload = [{}, {"sleep_s": 0.03}, {"is_flaky": True}][self._rounds % 3]
        kind = _TYPES[self._rounds % 2]
        return [Event(str(uuid4()), key, kind, payload) for key in _KEYS]

    async def fill(self, *, is_caught_up=True):
        await asyncio.to_thread(self._fill, is_caught_up)

    def _fill(self, is_caught_up):
        ours, theirs = self._dsns
        with psycopg.connect(ours) as database, psycopg.connect(theirs) as producer:
            Inbox(INBOX).fill(
                *(database, producer, self._copy),
                aggregate_type=self._source,
                types=_TYPES,
                keys=_KEYS,
                batch_size=2,
                is_caught_up=is_caught_up,
            )

    def _copy(self, connection, source, keys):
        """Keep the effects that exist, so that the checker sees any wrong one."""
        query = "SELECT id FROM effect WHERE key = ANY (%s)"
        applied = {event_id for (event_id,) in connection.execute(query, [keys])}
        for event_id, key, payload, balance in source.execute(_READ, [keys]):
            if event_id not in applied:
                connection.execute(_WRITE, [event_id, key, payload, PROCESS, balance])
