"""A relay with the leader's name and table must not divert its events elsewhere."""

import asyncio
import re
import signal
import time
from dataclasses import replace

import pytest
from psycopg.conninfo import make_conninfo

from cdc.relay.supervisor import RECHECK_INTERVAL_S
from tests.integration.sources.slot.test_second_name import IN_TABLE, Shop
from tests.integration.sources.test_identity import settings_in
from tests.relays.harness import OPERATOR
from tests.released.capture import CUSTOM_SINK
from tests.servers.pgbouncer import pgbouncer
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

only_slot = pytest.mark.parametrize("first", ["slot"], indirect=True)
only_polling = pytest.mark.parametrize("first", ["polling"], indirect=True)

OTHER_TOPICS = {"CDC_OUTBOX__TOPIC": "billing"}
WARNING = "standby_for_other_destination"
BRIEFLY = {"CDC_HANDOVER_S": "0.1"}
PUBLISHED = "walferry_events_published_total"


@pytest.fixture(params=["slot", "polling"])
async def first(source_of, tmp_path, monkeypatch, request):
    for module in ("custom", "other"):
        (tmp_path / f"{module}.py").write_text(CUSTOM_SINK)
    monkeypatch.chdir(tmp_path)
    return Shop(
        source=await source_of("15"),
        path=tmp_path / "events",
        overrides={"CDC_SOURCE": request.param},
    )


def with_own_file(first):
    return replace(first, path=first.path.with_name("second"))


@pytest.mark.slow
async def test_second_service_is_refused_even_across_the_leaders_restart(first):
    await first.succeeds("init")
    second = with_own_file(first)

    async with first.process() as leader:
        await leader.streaming()
        async with second.process(**BRIEFLY) as refused:
            stop = await refused.logged(event="giving_up")
            assert (await refused.get("/readyz"))[0] == 503

            async def status_shows_why():
                return "another address" in (await first.cdc("status"))[1]

            await eventually(status_shows_why)
            assert await leader.stop() == 0
            missed = await first.insert()
            # Give it the time to try the free lock, which it must not do.
            since = time.monotonic()
            await eventually(lambda: time.monotonic() > since + RECHECK_INTERVAL_S + 2)
            await first.publishes(2)
            assert await refused.stop() == OPERATOR

    assert missed in first.ids()
    assert second.ids() == []
    # The remedy for a second relay: afterwards both get every event.
    own = stop["remedy"].partition(";")[0]
    await second.follow(re.search("`(.*)`", own)[1], **settings_in(own))
    await second.publishes(1, **settings_in(own))
    await first.publishes(2)
    assert second.ids() == first.ids()[-2:-1]


@pytest.mark.slow
async def test_refused_relay_can_replace_the_leader_as_printed(first):
    await first.succeeds("init")
    second = with_own_file(first)

    async with first.process() as leader:
        await leader.streaming()
        await second.stops(CDC_JSONL__PATH="-", **BRIEFLY)
        _, remedy = await second.stops(**BRIEFLY)
        assert "relay.destination" in await second.succeeds("check")
        assert "relay.destination" not in await first.succeeds("check")
        rolling = settings_in(remedy.partition(";")[2])
        async with second.process(**rolling) as successor:
            await successor.standing_by()
            assert await successor.stop() == 0
        assert await leader.stop() == 0

    await second.publishes(1)


@only_slot
@pytest.mark.slow
async def test_rolling_change_of_sink_and_position_store_needs_no_setting(first):
    await first.succeeds("init")
    second = with_own_file(first)

    async with first.process() as leader:
        await leader.streaming()
        async with second.process() as successor:
            await successor.standing_by()
            assert (await successor.get("/readyz"))[0] == 200
            assert await leader.stop() == 0
            await second.has(await first.insert(), deadline_s=60)


@pytest.mark.rabbitmq
@pytest.mark.slow
async def test_standby_with_another_address_for_the_same_broker_takes_over_at_once(
    first, rabbitmq, topic
):
    first.overrides |= {
        "CDC_SINK": "rabbitmq",
        "CDC_RABBITMQ__URL": rabbitmq.url,
        "CDC_RABBITMQ__EXCHANGE": topic,
    }
    alias = {"CDC_RABBITMQ__URL": rabbitmq.url.replace("127.0.0.1", "localhost")}
    await first.succeeds("init", "--queue", topic)

    async with first.process() as leader:
        await leader.streaming()
        await assert_is_refused(first, **alias)
        async with first.process(**alias) as standby:
            await standby.logged(event=WARNING)
            assert await leader.stop() == 0
            await first.insert()
            await standby.shows(PUBLISHED, 1)

    # A standby with a time limit would have waited for the leader to return.
    assert "retrying" not in events_of(standby)


@only_slot
async def test_check_warns_if_it_cannot_see_the_leader(
    first, private_postgres, source_of
):
    # The REVOKE would outlast the test in a pooled database.
    first.source = await source_of("15", server=private_postgres("15"))
    await first.succeeds("init")
    await first.source.execute("REVOKE SELECT ON pg_locks FROM PUBLIC")
    role = f"{first.source.slot}_checker"
    await first.source.execute(f"CREATE ROLE {role} LOGIN REPLICATION")
    dsn = make_conninfo(first.source.dsn, user=role)

    _, report, _ = await first.cdc("check", CDC_POSTGRES__DSN=dsn)

    assert "relay.destination" in report


@pytest.mark.parametrize("change", [{"CDC_SINK": "other:Sink"}, OTHER_TOPICS], ids=str)
@pytest.mark.slow
async def test_relay_with_the_same_position_but_another_destination_stands_by_briefly(
    first, change
):
    """It gives up after ``CDC_HANDOVER_S``, unless the leader stops first."""
    first.overrides |= IN_TABLE
    await first.succeeds("init")

    async with first.process() as leader:
        await leader.streaming()
        await first.stops(**change, CDC_HANDOVER_S="1")
        assert "relay.destination" in await first.succeeds("check", **change)
        async with first.process(**change, CDC_HANDOVER_S="10") as successor:
            await successor.logged(event=WARNING)
            assert await leader.stop() == 0
            await first.insert()
            await successor.shows(PUBLISHED, 1)


async def assert_is_plain_standby(first, **changes):
    async with first.process() as leader:
        await leader.streaming()
        async with first.process(**changes, **BRIEFLY) as standby:
            await standby.standing_by()
            assert await leader.stop() == 0
            await first.insert()
            await standby.shows(PUBLISHED, 1)
    assert all(one["event"] != WARNING for one in standby.log)


async def test_standby_needs_no_position_if_its_settings_are_the_same(first):
    """As with a file on each host."""
    await first.succeeds("init")
    first.overrides["CDC_JSONL__PATH"] = "-"

    await assert_is_plain_standby(first)


@pytest.mark.kafka
async def test_another_address_of_the_same_kafka_cluster_is_the_same_sink(
    first, kafka, topic
):
    servers = kafka.bootstrap_servers
    first.name = topic
    first.overrides |= {
        "CDC_SINK": "kafka",
        "CDC_KAFKA__BOOTSTRAP_SERVERS": servers,
        "CDC_KAFKA__STATE_TOPIC": f"{topic}.positions",
        "CDC_KAFKA__PARKED_TOPIC": f"{topic}.parked",
        "CDC_OUTBOX__TOPIC": topic,
        "CDC_KAFKA__CREATE_TOPICS": "true",
    }
    await first.succeeds("init")

    await assert_is_plain_standby(
        first, CDC_KAFKA__BOOTSTRAP_SERVERS=f"{servers},{servers}"
    )

    async with first.process() as leader:
        await leader.streaming()
        elsewhere = {"CDC_KAFKA__STATE_TOPIC": f"{topic}.others"}
        await first.succeeds("init", **elsewhere)
        await first.stops(**elsewhere, **BRIEFLY)


def events_of(relay):
    return [line["event"] for line in relay.log]


async def assert_is_refused(relay, **changes):
    async with relay.process(**changes, **BRIEFLY) as second:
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


@pytest.mark.slow
async def test_reconnecting_does_not_extend_a_standbys_handover_time_limit(first):
    first.overrides |= IN_TABLE
    await first.succeeds("init")
    dsn = make_conninfo(first.source.dsn, application_name="second")
    changes = OTHER_TOPICS | {"CDC_POSTGRES__DSN": dsn, "CDC_HANDOVER_S": "5"}

    async with first.process() as leader:
        await leader.streaming()
        async with first.process(**changes) as second:
            await second.logged(event=WARNING)
            await first.source.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
                " WHERE datname = current_database()"
                " AND application_name LIKE 'second%%'"
            )
            await second.logged(event="giving_up")

    # The warning marks the start of the limit.
    assert events_of(second).count(WARNING) == 1
    assert "retrying" in events_of(second)


@only_polling
async def test_standby_behind_pgbouncer_is_compared_only_with_the_leader_of_its_name(
    first,
):
    await first.succeeds("init")
    neighbour = replace(first, name="neighbour", path=first.path.with_name("neighbour"))
    async with pgbouncer(first.source.dsn) as dsn:
        first.overrides["CDC_POSTGRES__DSN"] = dsn
        await neighbour.succeeds("init")
        async with first.process() as leader, neighbour.process() as unrelated:
            await leader.streaming()
            await unrelated.streaming()
            async with first.process(**BRIEFLY) as standby:
                await standby.standing_by()
                reason, _ = await with_own_file(first).stops(**BRIEFLY)
                assert "another address" in reason
                await standby.standing_by()
    assert WARNING not in events_of(standby)


@pytest.mark.slow
async def test_refused_second_relay_stays_refused_after_a_postgres_restart(
    first, private_postgres, source_of
):
    server = private_postgres("15")
    first.source = await source_of("15", server=server)
    await first.succeeds("init")
    second = with_own_file(first)
    async with first.process() as leader:
        await leader.streaming()
        async with second.process(**BRIEFLY) as refused:
            await refused.logged(event="giving_up")
            await asyncio.to_thread(server.restart)
            await leader.logged(event="retrying")
            await leader.streaming()
            assert (await refused.get("/readyz"))[0] == 503
            assert (await refused.get("/livez"))[0] == 200
