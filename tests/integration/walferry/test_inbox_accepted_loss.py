"""``rewind --accept-loss`` covers the database as it is, and no later loss."""

import asyncio
import json
import re
import shlex
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace

import psycopg
import pytest
from psycopg.conninfo import make_conninfo
from psycopg_pool import AsyncConnectionPool

from tests.services.fake_group import PARTITIONS, Group, Member
from tests.services.kafka_consumers import EFFECTS, TABLES
from tests.services.lost_commits import (
    USAGE,
    WAITS,
    back_up,
    operate,
    ordinary_role,
    restore,
)
from tests.waiting import eventually
from walferry import Inbox
from walferry.inbox.operating.loss import Loss

pytestmark = pytest.mark.postgres
ACCEPT = "rewind", "billing", "--accept-loss"
DOCS = Path(__file__).parents[3] / "docs"
ROWS_ONLY = ";".join(
    f"DELETE FROM {table}; INSERT INTO {table} TABLE backup.{table}"
    for table in ("walferry_inbox", "walferry_inbox_offsets", "effect")
)
ACCEPT_AS_IN_0_14 = """
INSERT INTO walferry_inbox (consumer, event_id) VALUES ('billing', concat_ws(' ',
    'walferry-loss-accepted',
    CAST(date_part('epoch', pg_postmaster_start_time()) * 1000 AS int8),
    (SELECT oid FROM pg_database WHERE datname = current_database()),
    CAST(pg_current_xact_id() AS xid)
))
"""
with_and_without_bookmarks = pytest.mark.parametrize("has_bookkeeper", [True, False])


class Shop:
    def __init__(self, database, stack):
        self.database, self.group, self._stack = database, Group(), stack

    async def start(self, *, has_bookkeeper=True, dsn=None):
        pool = AsyncConnectionPool(dsn or self.database.dsn, min_size=1, open=False)
        await self._stack.enter_async_context(pool)
        member = Member(
            self.group, pool, PARTITIONS, "billing", has_bookkeeper=has_bookkeeper
        )
        await member.work()
        return member

    async def consume(self, member, name):
        self.group.send(name)
        await member.work()

    async def lose_a2(self, **options):
        member = await self.start(**options)
        await self.consume(member, "a1")
        await back_up(self.database)
        await self.consume(member, "a2")
        await restore(self.database)
        return member

    async def applies(self, member, *names):
        async def are_applied():
            await member.work()
            return await self.database.value(EFFECTS) == list(names)

        await eventually(are_applied, 15)


@pytest.fixture
async def shop(source_of):
    database = await source_of()
    await database.execute(f"{Inbox.create_table()}; {TABLES}")
    async with AsyncExitStack() as stack:
        yield Shop(database, stack)


@pytest.mark.parametrize("page", ["testing.md", "failover.md"])
async def test_stopped_consumer_goes_on_after_the_manuals_line(shop, page):
    text = (DOCS / page).read_text("utf-8")
    [line] = re.findall(r"^walferry inbox (rewind .*)$", text, re.MULTILINE)
    await shop.lose_a2()

    await operate(shop.database, *shlex.split(line))

    await shop.consume(await shop.start(), "a3")
    assert await shop.database.value(EFFECTS) == ["a1", "a3"]


@with_and_without_bookmarks
async def test_running_consumer_goes_on_before_it_has_noticed(shop, has_bookkeeper):
    member = await shop.lose_a2(has_bookkeeper=has_bookkeeper)

    await operate(shop.database, *ACCEPT)

    await shop.consume(member, "a3")
    assert not member.continuity.loss
    await shop.applies(member, "a1", "a3")


@pytest.mark.parametrize("is_recreated", [True, False], ids=["new_table", "rows_only"])
async def test_acceptance_in_a_backup_hides_no_later_loss(shop, is_recreated):
    await shop.consume(member := await shop.start(), "a1")
    await operate(shop.database, *ACCEPT)
    await back_up(shop.database)
    await shop.consume(member, "a2")

    await (restore(shop.database) if is_recreated else shop.database.execute(ROWS_ONLY))

    assert (await shop.start()).continuity.loss == Loss.BEHIND


async def test_loss_that_is_recorded_during_the_command_ends_too(shop):
    await shop.consume(await shop.start(), "a1")
    await operate(shop.database, *ACCEPT)

    await shop.database.execute(
        "INSERT INTO walferry_inbox VALUES ('billing', 'walferry-loss-behind')"
    )

    await shop.consume(await shop.start(), "a2")
    assert await shop.database.value(EFFECTS) == ["a1", "a2"]
    await operate(shop.database, "status")


async def test_acceptance_does_not_cover_records_that_kafka_deletes_later(shop):
    await shop.consume(await shop.start(), "a1")
    await operate(shop.database, *ACCEPT)
    shop.group.send("a2", "a3")
    shop.group.first[PARTITIONS[0]], shop.group.commits = 2, {}

    member = await shop.start()

    assert member.continuity.loss == Loss.DELETED
    await operate(shop.database, "status", code=WAITS)


async def test_new_database_takes_each_name_but_a_typo_is_refused(shop):
    database = shop.database
    await operate(database, *ACCEPT)
    await operate(database, "rewind", "shipping", "--accept-loss")
    await database.execute("INSERT INTO walferry_inbox VALUES ('search', 'a1')")

    await operate(database, "rewind", "serach", "--accept-loss", code=USAGE)

    await operate(database, "rewind", "mail", "--accept-loss", "--yes")


async def test_role_of_a_consumer_without_bookmarks_can_accept(shop):
    database, role = shop.database, shop.database.slot
    await shop.lose_a2(has_bookkeeper=False)
    await database.execute(
        f"CREATE ROLE {role} LOGIN;"
        f" GRANT ALL ON walferry_inbox, walferry_inbox_failed TO {role};"
        " INSERT INTO walferry_inbox VALUES ('billing', 'walferry-loss-no_bookmark')"
    )
    await operate(database, "status", code=WAITS)

    await operate(SimpleNamespace(dsn=make_conninfo(database.dsn, user=role)), *ACCEPT)

    await operate(database, "status")


async def test_role_that_cannot_list_the_databases_can_accept_and_consume(shop):
    await shop.lose_a2()
    dsn = await ordinary_role(shop.database)
    await shop.database.execute("REVOKE SELECT ON pg_database FROM PUBLIC")

    await operate(SimpleNamespace(dsn=dsn), *ACCEPT)

    await shop.consume(await shop.start(dsn=dsn), "a3")
    assert await shop.database.value(EFFECTS) == ["a1", "a3"]


async def test_acceptance_that_an_earlier_release_stored_counts(shop):
    await shop.lose_a2()

    await shop.database.execute(ACCEPT_AS_IN_0_14)

    await shop.consume(await shop.start(), "a3")
    assert await shop.database.value(EFFECTS) == ["a1", "a3"]


async def test_acceptance_is_durable_on_a_server_that_commits_lazily(hasty_server):
    """No loss is recorded here, so no later statement of the command flushes it."""
    await operate(SimpleNamespace(dsn=hasty_server.dsn()), *ACCEPT)

    await asyncio.to_thread(hasty_server.kill)
    await asyncio.to_thread(hasty_server.start)

    with psycopg.connect(hasty_server.dsn()) as connection:
        rows = connection.execute("SELECT consumer FROM walferry_inbox").fetchall()
    assert rows == [("billing",)]


async def test_acceptance_is_no_applied_event_and_outlasts_pruning(shop):
    database = shop.database
    await shop.lose_a2()
    await database.execute("DELETE FROM walferry_inbox")
    for _ in range(2):
        await operate(database, *ACCEPT)
    [billing] = json.loads(await operate(database, "status", "--json"))["consumers"]
    assert billing["last_applied_age_s"] is None
    await database.execute("UPDATE walferry_inbox SET taken_at = 'epoch'")

    await operate(database, "prune", "--keep", "1h")

    assert await database.value("SELECT count(*) FROM walferry_inbox") == 1
