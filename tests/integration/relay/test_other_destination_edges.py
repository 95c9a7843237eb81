"""Edge cases of a second relay with the leader's name, but another destination."""

import asyncio
import signal
import time
from dataclasses import replace

import pytest
from psycopg.conninfo import make_conninfo

from tests.integration.relay.test_other_destination import WARNING, with_own_file
from tests.integration.sources.slot.test_second_name import IN_TABLE, Shop
from tests.released.capture import CUSTOM_SINK
from tests.servers.pgbouncer import pgbouncer
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

only_slot = pytest.mark.parametrize("first", ["slot"], indirect=True)
only_polling = pytest.mark.parametrize("first", ["polling"], indirect=True)

OTHER_TOPICS = {"CDC_OUTBOX__TOPIC": "billing"}


@pytest.fixture(params=["slot", "polling"])
async def first(source_of, tmp_path, monkeypatch, request):
    (tmp_path / "custom.py").write_text(CUSTOM_SINK)
    monkeypatch.chdir(tmp_path)
    return Shop(
        source=await source_of("15"),
        path=tmp_path / "events",
        overrides={"CDC_SOURCE": request.param},
    )


def events_of(relay):
    return [line["event"] for line in relay.log]


async def assert_is_refused(relay, **changes):
    async with relay.process(**changes, CDC_HANDOVER_S="0.1") as second:
        await eventually(lambda: {"standby", "giving_up"} & {*events_of(second)})
        await eventually(lambda: "giving_up" in events_of(second), 5, what="a refusal")


@only_slot
@pytest.mark.rabbitmq
async def test_another_rabbitmq_exchange_is_refused(first, rabbitmq, topic):
    first.overrides |= {
        "CDC_SINK": "rabbitmq",
        "CDC_RABBITMQ__URL": rabbitmq.url,
        "CDC_RABBITMQ__EXCHANGE": topic,
    }
    other = {"CDC_RABBITMQ__EXCHANGE": f"{topic}.billing"}
    await first.succeeds("init", "--queue", topic)
    await first.succeeds("init", "--queue", f"{topic}.billing", **other)

    async with first.process() as leader:
        await leader.streaming()
        await assert_is_refused(first, **other)


@pytest.mark.parametrize("is_behind", [False, True], ids=["quiet", "behind"])
async def test_position_of_an_earlier_run_does_not_make_another_file_the_same_sink(
    first, is_behind
):
    """If quiet, it would divert events; if behind, it is ready but cannot lead."""
    earlier = with_own_file(first)
    await earlier.succeeds("init")
    await earlier.publishes(1)

    async with first.process() as leader:
        await leader.streaming()
        if is_behind:
            await first.has(await first.insert())
        await assert_is_refused(earlier)


async def test_leader_that_only_reconnects_is_not_replaced(first):
    first.overrides |= IN_TABLE | {"CDC_HANDOVER_S": "60"}
    await first.succeeds("init")

    async with first.process() as leader:
        await leader.streaming()
        async with first.process(**OTHER_TOPICS) as second:
            await second.standing_by()
            # The pause stands for its backoff, during which the lock is free.
            leader.signal(signal.SIGSTOP)
            await first.source.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
                " WHERE datname = current_database() AND application_name LIKE 'walf%%'"
                " AND pid IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory'"
                " AND objsubid = 2)"
            )
            since = time.monotonic()
            await eventually(lambda: time.monotonic() > since + 1)
            leader.signal(signal.SIGCONT)
            await leader.logged(event="retrying")
            await leader.streaming(8)


async def test_reconnecting_does_not_extend_the_limit(first):
    first.overrides |= IN_TABLE
    await first.succeeds("init")
    dsn = make_conninfo(first.source.dsn, application_name="second")
    limit_s = 5
    changes = OTHER_TOPICS | {"CDC_POSTGRES__DSN": dsn, "CDC_HANDOVER_S": str(limit_s)}

    async with first.process() as leader:
        await leader.streaming()
        async with first.process(**changes) as second:
            await second.logged(event=WARNING)
            since = time.monotonic()
            await eventually(lambda: time.monotonic() > since + limit_s - 1.5)
            await first.source.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
                " WHERE datname = current_database()"
                " AND application_name LIKE 'second%%'"
            )
            await second.logged(event="retrying")
            await second.logged(event="giving_up")
            assert time.monotonic() - since < 2 * limit_s - 1.5


@only_slot
async def test_position_that_init_prepared_does_not_allow_a_takeover(first):
    """The second relay has another sink and has never run."""
    second = with_own_file(first)
    await second.succeeds("init")

    async with first.process() as leader:
        await leader.streaming()
        async with second.process() as refused:
            await eventually(lambda: {"standby", "giving_up"} & {*events_of(refused)})
            assert "standby" not in events_of(refused)


@only_polling
async def test_destinations_are_compared_by_name_behind_pgbouncer(first):
    await first.succeeds("init")
    neighbour = replace(first, name="neighbour", path=first.path.with_name("neighbour"))
    async with pgbouncer(first.source.dsn) as dsn:
        first.overrides["CDC_POSTGRES__DSN"] = dsn
        await neighbour.succeeds("init")
        async with first.process() as leader, neighbour.process() as unrelated:
            await leader.streaming()
            await unrelated.streaming()
            async with first.process(CDC_HANDOVER_S="0.1") as standby:
                await standby.standing_by()
                reason, _ = await with_own_file(first).stops()
                assert "another sink" in reason
                await standby.standing_by()
    assert WARNING not in events_of(standby)


async def test_refusal_outlasts_a_restart_of_postgres(
    first, private_postgres, source_of
):
    server = private_postgres("15")
    first.source = await source_of("15", server=server)
    await first.succeeds("init")
    second = with_own_file(first)
    async with first.process() as leader:
        await leader.streaming()
        async with second.process() as refused:
            await refused.logged(event="giving_up")
            await asyncio.to_thread(server.restart)
            await leader.logged(event="retrying")
            await leader.streaming()
            assert (await refused.get("/readyz"))[0] == 503
            assert (await refused.get("/livez"))[0] == 200
