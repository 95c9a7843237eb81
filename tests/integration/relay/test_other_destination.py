"""A relay with the leader's name and table must not divert its events elsewhere."""

import re
import time
from dataclasses import replace

import pytest

from cdc.relay.supervisor import RECHECK_INTERVAL_S
from tests.integration.sources.slot.test_second_name import IN_TABLE, Shop
from tests.integration.sources.test_identity import settings_in
from tests.relays.harness import OPERATOR
from tests.released.capture import CUSTOM_SINK
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

WARNING = "standby_for_other_destination"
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


async def test_second_service_is_refused_even_across_the_leaders_restart(first):
    await first.succeeds("init")
    second = with_own_file(first)

    async with first.process() as leader:
        await leader.streaming()
        async with second.process() as refused:
            stop = await refused.logged(event="giving_up")
            assert (await refused.get("/readyz"))[0] == 503
            assert await leader.stop() == 0
            missed = await first.insert()
            # Give it the time to try the free lock, which it must not do.
            since = time.monotonic()
            await eventually(lambda: time.monotonic() > since + RECHECK_INTERVAL_S + 2)
            await first.publishes(2)
            assert await refused.stop() == OPERATOR

    assert missed in first.ids()
    assert second.ids() == []
    assert all(one["event"] != "standby" for one in refused.log)
    # The remedy for a second relay: afterwards both get every event.
    own = stop["remedy"].partition(";")[0]
    await second.follow(re.search("`(.*)`", own)[1], **settings_in(own))
    await second.publishes(1, **settings_in(own))
    await first.publishes(2)
    assert second.ids() == first.ids()[-2:-1]


async def test_refused_relay_can_replace_the_leader_as_printed(first):
    await first.succeeds("init")
    second = with_own_file(first)

    async with first.process() as leader:
        await leader.streaming()
        await second.stops(CDC_JSONL__PATH="-")
        _, remedy = await second.stops()
        code, report, _ = await second.cdc("check")
        assert code != 0
        assert "relay.destination" in report
        assert "relay.destination" not in await first.succeeds("check")
        rolling = settings_in(remedy.partition(";")[2])
        async with second.process(**rolling) as successor:
            await successor.standing_by()
            assert await leader.stop() == 0
            await second.has(await first.insert())
            assert await successor.stop() == 0

    # The other remedy: the leader is stopped first.
    await replace(first, path=first.path.with_name("third")).publishes(1)


@pytest.mark.parametrize(
    "change", [{"CDC_SINK": "other:Sink"}, {"CDC_OUTBOX__TOPIC": "billing"}], ids=str
)
async def test_relay_that_shares_the_position_stands_by_for_a_limited_time(
    first, change
):
    first.overrides |= IN_TABLE
    await first.succeeds("init")

    async with first.process() as leader:
        await leader.streaming()
        await first.stops(**change, CDC_HANDOVER_S="1")
        assert "relay.destination" in await first.succeeds("check", **change)
        async with first.process(**change) as successor:
            await successor.standing_by()
            await successor.logged(event=WARNING)
            assert await leader.stop() == 0
            await first.insert()
            await successor.shows(PUBLISHED, 1)


async def assert_is_plain_standby(first, **changes):
    async with first.process() as leader:
        await leader.streaming()
        async with first.process(**changes, CDC_HANDOVER_S="0.1") as standby:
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
        await first.stops(**elsewhere)
