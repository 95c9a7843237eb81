"""A leader that cannot reach its sink hands over to a standby, and repeats nothing."""

from contextlib import AsyncExitStack
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest
from aiohttp import web

from tests.relays.harness import Relay
from tests.servers.proxy import Proxy
from tests.servers.receiver import Receiver
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

INSERT = (
    "INSERT INTO outbox (aggregatetype, aggregateid, type, payload)"
    " VALUES ('order', %s, 'Placed', to_jsonb(%s::text))"
)


@pytest.fixture
async def pair(source_of, reads, route_count):
    """A leader and a standby behind proxies. Tenant ``down`` gets status 503."""
    accepted, down = [], {b'"down"'}

    async def respond(seen):
        if seen.body in down:
            return web.Response(status=503)
        accepted.append(seen.body.decode().strip('"'))
        return web.Response()

    async def emit(key):
        await source.execute(INSERT, key, key)

    source = await source_of("18", "pgoutput")
    async with AsyncExitStack() as stack:
        receiver = await stack.enter_async_context(Receiver().listening())
        receiver.respond = respond
        port = urlsplit(receiver.url).port
        routes = [
            await stack.enter_async_context(Proxy("127.0.0.1", port))
            for _ in range(route_count)
        ]
        settings = {
            "CDC_SINK": "http",
            "CDC_SOURCE": reads,
            "CDC_HTTP_SINK__URL": f"http://{routes[0].address}/",
            "CDC_ALARMS__PAGE_AFTER_S": "6",
            "CDC_GRACE_S": "4",
        }
        relay = Relay(source=source, overrides=settings)
        await relay.succeeds("init", "--yes")
        leader = await stack.enter_async_context(relay.process())
        await leader.streaming()
        standby = await stack.enter_async_context(
            relay.process(CDC_HTTP_SINK__URL=f"http://{routes[-1].address}/")
        )
        await standby.standing_by()
        yield SimpleNamespace(**locals())


@pytest.mark.parametrize(
    "reads", ["slot", pytest.param("polling", marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("route_count", [2])
async def test_leader_hands_over_only_once_it_is_cut_off(pair):
    await pair.emit("down")
    await eventually(lambda: pair.routes[0].accepted > 10)

    async def is_late():
        return await pair.leader.metric("walferry_oldest_unacked_seconds") > 4

    await eventually(is_late)
    assert (await pair.standby.status())["state"] == "standby"

    await pair.routes[0].cut()
    await pair.emit("1")

    await eventually(lambda: pair.accepted == ["1"], 60)
    await pair.routes[0].restore()
    await pair.leader.standing_by()
    ended = await pair.leader.logged(event="retrying")
    assert ended["runbook"].endswith("#the-broker-does-not-answer")


@pytest.mark.slow
@pytest.mark.parametrize(("reads", "route_count"), [("slot", 1)])
async def test_outage_for_all_relays_repeats_nothing_and_leaves_none_ready(pair):
    await pair.emit("down")
    await pair.emit("1")
    await pair.leader.shows("walferry_events_published_total", 1)

    await pair.routes[0].cut()
    await pair.emit("2")
    for process in (pair.leader, pair.standby):
        await process.logged(60, event="retrying")
        assert (await process.get("/readyz"))[0] == 503
    pair.down.clear()
    await pair.routes[0].restore()

    await eventually(lambda: {"down", "2"} <= {*pair.accepted}, 60)
    assert sorted(pair.accepted) == ["1", "2", "down"]
