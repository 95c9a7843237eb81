"""On NATS, a restore shows after a restart, and an ordinary day stops no consumer."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from copy import copy

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from tests.servers.nats import NatsCluster
from tests.servers.postgres_copies import dump
from tests.servers.postgres_copies import restore as load
from tests.services.kafka_consumers import EFFECTS, TABLES, apply
from tests.services.lost_commits import (
    WAITS,
    back_up,
    has_effects,
    operate,
    ordinary_role,
    restore,
    waits_for_operator,
)
from tests.services.queues import Nats, consuming
from tests.waiting import eventually
from walferry import Inbox
from walferry.inbox.loop import continuity
from walferry.inbox.operating.pausing import PAUSED_UNTIL

pytestmark = [pytest.mark.postgres, pytest.mark.nats]
slow = pytest.mark.slow
ACCEPT = "rewind", "billing", "--accept-loss"
LABEL = "walferry.bookmark"
COUNTED_TWICE = "SELECT max(epoch) >= 2 FROM walferry_inbox_offsets"


class Shop:
    """A consumer, whose database, stream and name a test may change between starts."""

    def __init__(self, database, stream, source_of):
        self.database, self.dsn, self.stream = database, database.dsn, stream
        self.name, self.is_async, self.source_of = "billing", False, source_of
        self._sent = 0

    @asynccontextmanager
    async def running(self):
        arguments = (inbox := Inbox(self.name)), self.stream, self.dsn
        async with consuming(*arguments, is_async=self.is_async):
            yield inbox

    def send(self):
        self._sent += 1
        self.stream.send(name := f"a{self._sent}")
        return name

    async def bill(self):
        """Send the next event, and wait until a running instance has applied it."""
        name = self.send()

        async def is_applied():
            return name in await self.database.value(EFFECTS)

        await eventually(is_applied, 60)

    async def start_and_bill(self):
        async with self.running():
            await self.bill()

    async def move_to(self, script=None):
        """Use another database, which is loaded from a dump or else is empty."""
        self.database = await self.source_of()
        self.dsn = self.database.dsn
        if script:
            load(self.database.server, self.dsn, script)
        else:
            await self.database.execute(f"{Inbox.create_table()}; {TABLES}")

    def dump(self):
        return dump(self.database.server, self.database.dsn)

    def config(self):
        return self.stream.api("CONSUMER.INFO", consumer="billing")["config"]

    def set_label(self, label):
        config = self.config()
        config["metadata"][LABEL] = label
        request = {"stream_name": self.stream.stream, "config": config}
        self.stream.api("CONSUMER.CREATE", request, "billing")


@pytest.fixture
async def shop(database, nats_server, topic, source_of):
    await database.execute(TABLES)
    return Shop(database, Nats(nats_server.url, topic), source_of)


async def lose_a2(shop):
    await shop.start_and_bill()
    await back_up(shop.database)
    await shop.start_and_bill()
    await restore(shop.database)
    shop.send()


@pytest.mark.parametrize("is_async", [False, pytest.param(True, marks=slow)])
async def test_restart_after_a_restore_waits_for_the_manuals_remedy(shop, is_async):
    shop.is_async = is_async
    await lose_a2(shop)

    async with shop.running() as inbox:
        await waits_for_operator(inbox)
    assert await shop.database.value(EFFECTS) == ["a1"]
    await operate(shop.database, "status", code=WAITS)

    shop.stream.api("CONSUMER.RESET", {"seq": 1}, "billing")
    await operate(shop.database, *ACCEPT)
    async with shop.running():
        await has_effects(shop.database, "a1", "a2", "a3")


async def test_standby_sees_a_recorded_loss_as_it_takes_over(shop, monkeypatch):
    """The first instance has moved the bookmark on, so only its record tells."""
    monkeypatch.setattr(continuity, "_LOOK_EVERY_S", 3600)
    await shop.start_and_bill()
    await back_up(shop.database)

    async with AsyncExitStack() as stack:
        async with shop.running() as first:
            await shop.bill()
            await eventually(lambda: shop.config()["metadata"][LABEL].endswith(" 2"))
            await restore(shop.database)
            standby = await stack.enter_async_context(shop.running())
            await eventually(lambda: standby.status().state == "standing_by", 60)
            shop.send()
            await waits_for_operator(first)
            await eventually(lambda: shop.database.value(COUNTED_TWICE), 60)
        await eventually(lambda: standby.status().state != "standing_by", 60)
        await waits_for_operator(standby)

    assert await shop.database.value(EFFECTS) == ["a1"]


@slow
async def test_accepted_loss_stops_nothing_and_hides_no_later_one(shop):
    await lose_a2(shop)
    await operate(shop.database, *ACCEPT)
    async with shop.running():
        await has_effects(shop.database, "a1", "a3")

    await back_up(shop.database)
    await shop.start_and_bill()
    await restore(shop.database)

    async with shop.running() as inbox:
        await waits_for_operator(inbox)


async def test_instance_that_has_applied_nothing_notices_a_restore(shop):
    await shop.start_and_bill()
    await back_up(shop.database)
    await shop.start_and_bill()
    async with shop.running() as inbox:
        await eventually(lambda: inbox.status().state == "consuming")
        await restore(shop.database)
        shop.send()

        await waits_for_operator(inbox)

    assert await shop.database.value(EFFECTS) == ["a1"]


async def test_restore_that_lacks_only_skipped_events_is_no_loss(shop):
    """Events before ``since`` take the path of an ignored type."""
    await shop.start_and_bill()
    await back_up(shop.database)
    shop.stream.send("b1", headers={"type": b"Viewed"})
    shop.stream.send("c1", headers={"cdc.committed": b"2020-01-01T00:00:00Z"})
    inbox = Inbox("billing", since="2021-01-01T00:00Z")
    async with consuming(inbox, shop.stream, shop.dsn, is_async=False):
        await eventually(lambda: shop.stream.left() == 0, 60)
    await restore(shop.database)

    await shop.start_and_bill()

    assert await shop.database.value(EFFECTS) == ["a1", "a2"]


async def test_pause_stores_a_cursor_past_every_applied_event(shop):
    """The last events before a pause have no bookmark yet when the loop notices it."""
    names = [f"b{number}" for number in range(200)]
    shop.stream.send(*names)

    def slowly(connection, event):
        connection.execute("SELECT pg_sleep(0.1)")
        return apply(connection, event)

    inbox = Inbox("billing")
    async with consuming(inbox, shop.stream, shop.dsn, slowly, is_async=False):
        await eventually(lambda: inbox.status().applied, 60)
        await shop.database.execute(
            "INSERT INTO walferry_inbox VALUES ('billing', %s, now() + interval '1 h')",
            PAUSED_UNTIL,
        )
        await eventually(lambda: inbox.status().state == "paused", 60)
    applied = inbox.status().applied
    shop.stream.api("STREAM.PURGE", {"seq": applied + 1})
    await operate(shop.database, "resume", "billing")

    async with shop.running():
        await has_effects(shop.database, *names)


async def test_row_level_security_on_the_bookmarks_only_warns(shop, caplog):
    shop.dsn = await ordinary_role(shop.database)
    await shop.database.execute(
        "ALTER TABLE walferry_inbox_offsets ENABLE ROW LEVEL SECURITY"
    )

    await shop.start_and_bill()

    assert caplog.text.count("keeps no bookmarks") == 1


async def test_event_without_a_bookmark_is_read_again_after_a_restore(shop):
    """As when the failover that loses the event also ends the consumer."""
    database = shop.database
    await shop.start_and_bill()
    await back_up(database)
    alter = "ALTER TABLE walferry_inbox_offsets"
    await database.execute(f"{alter} ADD CONSTRAINT no_second CHECK (epoch < 2)")
    with pytest.raises(psycopg.errors.CheckViolation):
        await shop.start_and_bill()
    await restore(database, f"{alter} DROP CONSTRAINT no_second")

    async with shop.running():
        await has_effects(database, "a1", "a2")


async def upgraded_from_a_release_without_labels(shop):
    shop.set_label("")
    await shop.database.execute("DELETE FROM walferry_inbox_offsets")


async def frozen_instance_stores_an_old_label(shop):
    old = shop.config()["metadata"][LABEL]
    await shop.start_and_bill()
    shop.set_label(old)


async def instance_takes_over(shop):
    async with AsyncExitStack() as stack:
        async with shop.running():
            await shop.bill()
            second = await stack.enter_async_context(shop.running())
            await eventually(lambda: second.status().state == "standing_by")
        await shop.bill()


async def reset_to_the_start(shop):
    shop.stream.api("CONSUMER.RESET", {"seq": 1}, "billing")


async def reset_past_an_event(shop):
    shop.send()
    shop.stream.api("CONSUMER.RESET", {"seq": 3}, "billing")


async def durable_is_deleted(shop):
    shop.stream.api("CONSUMER.DELETE", consumer="billing")


async def stream_is_recreated(shop):
    shop.stream.api("STREAM.DELETE")
    shop.stream.api("STREAM.CREATE", shop.stream.config)


async def read_events_expire(shop):
    shop.stream.api("STREAM.PURGE")


async def inbox_is_paused_and_moved(shop):
    async with shop.running() as inbox:
        await shop.bill()
        await operate(shop.database, "pause", "billing", "--for", "1h")
        await eventually(lambda: inbox.status().state == "paused")
    await shop.move_to(shop.dump())
    await operate(shop.database, "resume", "billing")


async def inbox_is_renamed(shop):
    await shop.database.execute("UPDATE walferry_inbox SET consumer = 'invoicing'")
    shop.name = "invoicing"


async def one_name_has_two_durables(shop):
    first, shop.stream = shop.stream, copy(shop.stream)
    shop.stream.options = first.options | {"durable": "second"}
    for _ in range(2):
        await shop.start_and_bill()
    shop.stream = first


async def database_is_recreated(shop):
    await shop.move_to()


async def staging_is_copied_from_production_twice(shop):
    production, config = shop.dump(), shop.stream.config
    name = f"{shop.stream.name}-staging"
    shop.stream = Nats(shop.stream.url, name, num_replicas=config["num_replicas"])
    await shop.move_to(production)
    await shop.start_and_bill()
    await shop.move_to(production)


async def backup_lacks_only_a_restart(shop):
    await back_up(shop.database)
    async with shop.running() as inbox:
        await eventually(lambda: inbox.status().state == "consuming")
    await restore(shop.database)


async def role_has_no_privilege_on_the_bookmarks(shop):
    role = shop.database.slot
    await shop.database.execute(
        f"CREATE ROLE {role} LOGIN; GRANT ALL ON effect_n_seq TO {role};"
        f" GRANT ALL ON walferry_inbox, walferry_inbox_failed, effect, outage TO {role}"
    )
    shop.dsn = make_conninfo(shop.dsn, user=role)


async def table_of_bookmarks_is_missing(shop):
    await shop.database.execute("DROP TABLE walferry_inbox_offsets")


async def ids_are_pruned(shop):
    await shop.database.execute("UPDATE walferry_inbox SET taken_at = 'epoch'")
    await operate(shop.database, "prune")


async def event_is_forgotten(shop):
    await shop.database.execute("DELETE FROM walferry_inbox WHERE event_id = 'a1'")


DAYS = [
    upgraded_from_a_release_without_labels,
    frozen_instance_stores_an_old_label,
    instance_takes_over,
    reset_to_the_start,
    reset_past_an_event,
    durable_is_deleted,
    stream_is_recreated,
    read_events_expire,
    inbox_is_paused_and_moved,
    inbox_is_renamed,
    one_name_has_two_durables,
    database_is_recreated,
    staging_is_copied_from_production_twice,
    backup_lacks_only_a_restart,
    role_has_no_privilege_on_the_bookmarks,
    table_of_bookmarks_is_missing,
    ids_are_pruned,
    event_is_forgotten,
]


@pytest.fixture(scope="module")
def cluster():
    with NatsCluster() as servers:
        yield servers


@pytest.fixture
async def clustered(database, cluster, topic, source_of):
    await database.execute(TABLES)
    return Shop(database, Nats(cluster.url, topic, num_replicas=3), source_of)


@slow
@pytest.mark.parametrize("day", DAYS)
async def test_consumer_goes_on_after_an_ordinary_day(clustered, day):
    await clustered.start_and_bill()

    await day(clustered)

    for _ in range(2):  # the second start compares what the first has stored
        await clustered.start_and_bill()


@slow
async def test_elections_and_restarts_neither_stop_it_nor_lose_the_label(
    clustered, cluster
):
    shop, stream = clustered, clustered.stream.stream
    async with shop.running():
        await shop.bill()
        await back_up(shop.database)
        await asyncio.to_thread(cluster.elect, stream, "billing")
        await shop.bill()
        for node in cluster.nodes:
            await asyncio.to_thread(cluster.restart, node)
            await asyncio.to_thread(cluster.heal)
            await asyncio.to_thread(cluster.leader, stream)
            await shop.bill()
    await shop.start_and_bill()

    await restore(shop.database)

    async with shop.running() as inbox:
        await waits_for_operator(inbox)


@slow
async def test_crash_with_asynchronous_commits_loses_no_bookmark(
    hasty_server, cluster, topic
):
    stream, dsn = Nats(cluster.url, topic, num_replicas=3), hasty_server.dsn()
    with psycopg.connect(dsn) as connection:
        connection.execute(f"{TABLES}; SET LOCAL synchronous_commit = on")

    for name in "a1", "a2":
        stream.send(name)
        async with consuming(inbox := Inbox("billing"), stream, dsn, is_async=False):
            await eventually(lambda inbox=inbox: inbox.status().applied)
        hasty_server.kill()
        hasty_server.start()
