"""The HTTP port has no login, so no route shows an event's key."""

import pytest

from tests.relays.harness import Relay

pytestmark = pytest.mark.postgres

KEY = "ann@example.org"
ROUTES = ("/", "/page.json", "/status", "/metrics", "/readyz", "/livez")


@pytest.mark.parametrize(
    "mistake",
    [
        {},
        {"CDC_OUTBOX__COLUMNS__PARTITION": "aggregateid"},
    ],
    ids=["illegal topic", "key as partition"],
)
async def test_key_of_a_parked_event_is_on_no_route(source_of, tmp_path, mistake):
    settings = {
        "CDC_SINK": "jsonl",
        "CDC_JSONL__PATH": str(tmp_path / "events.jsonl"),
        "CDC_ON_REFUSED": "park",
    }
    relay = Relay(source=await source_of(), overrides=settings | mistake)
    await relay.succeeds("init", "--yes")
    async with relay.process() as process:
        kind = "order" if mistake else "no topic"
        event_id = await relay.source.insert_event(kind, KEY)
        await process.shows("walferry_parked_events", 1)
        shown = {route: (await process.get(route))[1] for route in ROUTES}

    assert event_id in shown["/page.json"]
    assert [route for route, text in shown.items() if KEY in text] == []
    assert KEY not in process.stderr
    assert KEY in await relay.succeeds("parked")
