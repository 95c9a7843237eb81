"""``cdc trace`` follows events into the sink and the inboxes."""

import pytest
from aiohttp import web

from cdc.local import PortLease
from tests.integration.audit.stage import NOT_FOUND, ask, deliver, insert, rewrite
from tests.relays.harness import Relay
from tests.servers.receiver import Receiver
from tests.waiting import eventually
from walferry.inbox import tables

pytestmark = pytest.mark.postgres


async def test_trace_by_key_shows_each_event_with_its_state(shop):
    published, lost = await insert(shop.source, 2)
    parked = await shop.source.insert_event("not a topic", "k0")
    await shop.source.insert_event(key="other")
    await deliver(shop, CDC_ON_REFUSED="park")
    rewrite(shop, shop.events()[:1])
    (pending,) = await insert(shop.source, 1)
    await shop.source.execute("UPDATE outbox SET type = type WHERE id = %s", published)

    events = (await ask(shop, "trace", "--key", "k0"))["events"]

    assert [(one["id"], one["state"]) for one in events] == [
        (published, "published"),
        (lost, "not_found"),
        (parked, "parked"),
        (pending, "pending"),
    ]
    assert [one["type"] for one in events] == ["Placed", "Placed", "created", "Placed"]
    assert "no relay is running" in events[3]["reason"]
    assert "cdc run" in events[3]["remedy"]
    assert "Placed" in (await shop.cdc("trace", published))[1]
    assert (
        events[0]["committed_at"] == dict(shop.events()[0]["headers"])["cdc.committed"]
    )
    assert "not a topic" in events[2]["reason"]
    assert f"cdc parked retry {parked}" in (await shop.cdc("trace", parked))[1]


async def test_pruned_rows_are_found_in_the_sink_and_unknown_ids_say_what_was_searched(
    shop,
):
    ids = await insert(shop.source, 3)
    await deliver(shop)
    await shop.source.execute("DELETE FROM outbox WHERE id <> %s", ids[2])

    (event,) = (await ask(shop, "trace", f" {ids[1].upper()}\n"))["events"]
    newest = (await ask(shop, "trace", "--key", "k0", "--last", "2"))["events"]
    code, out, _ = await shop.cdc("trace", "'; \x1b[2J")

    assert (event["table"], event["records"][0]["offset"]) == (None, 2)
    assert event["type"] == "Placed"
    assert [one["id"] for one in newest] == ids[1:]
    assert (code, "\x1b" in out) == (NOT_FOUND, False)
    assert "public.outbox" in out
    assert "3 records from the beginning to the end" in out
    assert (await shop.cdc("trace"))[0] == 2


async def test_event_that_waits_for_its_receiver_says_why(source_of):
    async def unavailable(_seen):
        return web.Response(status=503)

    async def is_explained():
        (event,) = (await ask(shop, "trace", event_id))["events"]
        assert (event["state"], "503" in event["reason"]) == ("pending", True), event
        return True

    async with Receiver().listening() as receiver:
        receiver.respond = unavailable
        http = {"CDC_SINK": "http", "CDC_HTTP_SINK__URL": receiver.url}
        shop = Relay(source=await source_of(), overrides=http)
        await shop.succeeds("init", "--yes")
        async with shop.process() as relay:
            await relay.streaming()
            event_id = await shop.source.insert_event()
            await eventually(is_explained, 60)
            text = await shop.succeeds("trace", event_id)

    assert "503" in text.partition("Searched")[0]


async def test_unreachable_sink_is_told_from_one_that_cannot_be_read_back(shop):
    (event_id,) = await insert(shop.source, 1)
    command = "trace", event_id, "--timeout", "2s"

    with PortLease() as closed:
        down = {"CDC_KAFKA__BOOTSTRAP_SERVERS": f"127.0.0.1:{closed.port}"}
        _, unreachable, _ = await shop.cdc(*command, CDC_SINK="kafka", **down)
    _, stdout, _ = await shop.cdc(*command, CDC_JSONL__PATH="-")

    assert "not searched" in unreachable
    assert "cannot be read back" not in unreachable
    assert "cannot be read back" in stdout


async def test_trace_shows_which_consumers_applied_or_parked_an_event(shop):
    source = shop.source
    (event_id,) = await insert(source, 1)
    await deliver(shop)
    command = "trace", event_id, "--inbox", source.dsn
    assert (
        "walferry_inbox" in (await ask(shop, *command, code=3))["problems"][0]["reason"]
    )
    await source.execute(tables.create("public"))
    await source.execute(
        "INSERT INTO walferry_inbox VALUES ('billing', %s), ('mail', 'other')", event_id
    )
    await source.execute(
        "INSERT INTO walferry_inbox_failed (consumer, event_id, is_parked, attempts,"
        " error, topic, headers) VALUES ('stock', %s, true, 5, 'sold out', '', '[]')",
        event_id,
    )
    await source.execute(
        "INSERT INTO walferry_inbox_offsets VALUES ('search', %s, 0, 1, 1, '')",
        shop.events()[0]["topic"],
    )

    (event,) = (await ask(shop, *command))["events"]

    assert {one["consumer"]: one["state"] for one in event["consumers"]} == {
        "billing": "applied",
        "mail": "not_recorded",
        "search": "applied",
        "stock": "parked",
    }
    assert "sold out" in (await shop.cdc(*command))[1]
