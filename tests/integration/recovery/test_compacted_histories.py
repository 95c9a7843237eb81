"""A key's newest value survives any mix of inserts, updates and copied rows.

Each key gets its own random history, so that one recovery covers hundreds of them.
"""

import json
import random
import re
from collections import defaultdict
from contextlib import nullcontext

import pytest

from tests.integration.recovery.test_compacted_copies import switch
from tests.integration.recovery.test_compacted_topic import shop
from tests.servers.postgres import connect
from tests.waiting import eventually

__all__ = ["shop"]

pytestmark = [pytest.mark.postgres, pytest.mark.kafka, pytest.mark.slow]

KEYS = [f"key{number}" for number in range(300)]
# A copy of txid, seq and time together cannot be told from an old row that was updated.
COPIED_COLUMNS = "txid", "txid, created_at", "txid, seq"
# The pause gives each row a later millisecond than the row before it.
INSERT = """
INSERT INTO outbox (aggregatetype, aggregateid, type) SELECT %s, %s, 'insert'
  FROM pg_sleep(0.001) RETURNING id::text
"""
UPDATE = "UPDATE outbox SET type = type WHERE aggregateid = %s"
REWRITE = "ALTER TABLE outbox ADD noise real DEFAULT random()"
COPY = """
INSERT INTO outbox (aggregatetype, aggregateid, type, {0})
SELECT %s, %s, '{0}', {0} FROM outbox, pg_sleep(0.001) WHERE id = %s
RETURNING id::text
"""


class Histories:
    def __init__(self, shop, seed):
        self.shop = shop
        self.rng = random.Random(seed)  # noqa: S311
        self.steps = defaultdict(list)
        self.newest = {}
        self.inserted = {}  # the key of each row that is no copy
        self.near_copies = set()

    async def write(self):
        originals = list(self.inserted)
        async with await connect(self.shop.source.dsn) as connection:
            await connection.execute("SET synchronous_commit = off")
            for key in KEYS:
                for _ in range(self.rng.choice([0, 1, 1, 2])):
                    await self._write_one(connection, key, originals)
        await self.shop.insert("flushes the WAL")

    async def _write_one(self, connection, key, originals):
        copies = COPIED_COLUMNS if originals else ()
        step = self.rng.choice(["insert", "insert", "update", *copies])
        self.steps[key].append(step)
        if step == "update":
            await connection.execute(UPDATE, [key])
            return
        query, values = INSERT, [self.shop.topic, key]
        if step != "insert":
            original = self.rng.choice(originals)
            query, values = COPY.format(step), [*values, original]
            self.near_copies |= {key, self.inserted[original]}
        async with connection.transaction():
            if (
                self.rng.random() < 0.5
            ):  # like a savepoint's row, it gets a cmin above 0
                await connection.execute(UPDATE, ["no such key"])
            cursor = await connection.execute(query, values)
        self.newest[key] = (await cursor.fetchone())["id"]
        if step == "insert":
            self.inserted[self.newest[key]] = key

    async def run(self, step):
        shop = self.shop
        if step == "write":
            await self.write()
            return
        for key in KEYS:
            self.steps[key].append(f"[{step}]")
        if step == "stream":
            await shop.stream()
        elif step == "drop":
            await shop.source.drop_slot()
        elif step == "rewrite":
            await shop.source.execute(REWRITE)
        elif step == "accept":
            await shop.accept_gap()
        elif step in ("slot", "polling"):
            await switch(shop, step)
        else:
            words = {"replay": "replay --unproven", "prune": "prune --keep 0s"}
            await shop.run(f"{words.get(step, step)} --yes")


async def last_values(shop):
    records = await shop.topics.read_to_end(shop.topic)
    return {one.key.decode(): dict(one.headers)["id"].decode() for one in records}


@pytest.mark.parametrize(
    "steps",
    [
        "write stream drop write accept replay",
        "write stream drop write resnapshot",
        "drop write accept replay",
        "drop write resnapshot",
        "drop write write rewrite resnapshot",
        "stream drop write accept write stream rewrite replay replay",
        "polling write stream write stream replay",
        "polling write stream write slot replay",
    ],
)
async def test_newest_value_is_last_in_the_topic_or_kept_for_the_operator(shop, steps):
    histories = Histories(shop, seed=steps)

    for step in ["write", *steps.split(), "stream", "prune"]:
        await histories.run(step)

    last = await last_values(shop)
    listed = await shop.succeeds("parked", "list", "--skipped", "--json")
    rows = await shop.source.value("SELECT array_agg(id::text) FROM outbox")
    kept = {one["id"] for one in json.loads(listed)}.intersection(rows or ())
    stale = {key for key, newest in histories.newest.items() if last.get(key) != newest}
    lost = {key for key in stale if histories.newest[key] not in kept}
    assert [histories.steps[key] for key in sorted(lost)] == []
    assert stale <= histories.near_copies


async def insert(connection, shop, key):
    cursor = await connection.execute(INSERT, [shop.topic, key])
    return (await cursor.fetchone())["id"]


async def overlap(shop, history, *, newest_first):
    """Write key k twice, and return the ids in commit order.

    The transaction that commits last begins first, and also writes another key.
    """
    first, last = ("k", "other") if newest_first else ("other", "k")
    async with await connect(shop.source.dsn) as slow, slow.transaction():
        ids = {first: await insert(slow, shop, first)}
        older = await shop.insert("k")
        async with slow.transaction() if history == "savepoint" else nullcontext():
            ids[last] = await insert(slow, shop, last)
    if history == "rewrite":
        await shop.source.execute(REWRITE)
    return [older, ids["k"]]


@pytest.mark.parametrize(
    ("history", "newest_first"),
    [("plain", True), ("savepoint", False), ("rewrite", False)],
)
async def test_overlapping_writers_need_no_operator_if_their_order_is_certain(
    shop, history, newest_first
):
    await shop.source.drop_slot()
    ids = await overlap(shop, history, newest_first=newest_first)

    report = await shop.succeeds("resnapshot", "--yes", "--json")

    assert json.loads(report)["withheld"] == {}
    assert await shop.values("k") == ids


@pytest.mark.parametrize("history", ["savepoint", "rewrite"])
async def test_operator_decides_if_the_order_depends_on_a_txid_that_may_be_copied(
    shop, history
):
    await shop.source.drop_slot()
    older, newest = await overlap(shop, history, newest_first=True)

    await shop.run("resnapshot --yes", 4)
    await shop.stream()
    await shop.run("prune --keep 0s --yes")

    listed = await shop.succeeds("parked", "list", "--skipped", "--json")
    assert [one["id"] for one in json.loads(listed)] == [newest]
    await shop.succeeds("replay", "--id", newest, "--yes")
    assert await shop.values("k") == [older, newest]


async def test_alarm_lasts_until_the_operator_has_decided(shop):
    await shop.source.drop_slot()
    older, newest = await overlap(shop, "savepoint", newest_first=True)

    async def problems(relay):
        found = (await relay.status())["problems"]
        return [one for one in found if "withheld" in one["reason"]]

    async with shop.process(CDC_ON_SLOT_LOSS="resnapshot") as relay:
        await relay.streaming(60)
        (problem,) = await problems(relay)
        assert problem["reason"] in await shop.output("status", code=8)
        assert "cdc replay --id ID" in await shop.run("recover --yes", 4)

        await shop.follow(
            re.search("cdc replay --id", problem["remedy"])[0] + f" {newest} --yes"
        )

        async def is_healthy():
            return not await problems(relay)

        await eventually(is_healthy, 30)
        await shop.succeeds("recover", "--yes")
    assert await shop.values("k") == [older, newest]
