"""Undeliverable events are parked, and retried or discarded while the relay runs."""

import json
import re
import shlex
from datetime import UTC, datetime
from typing import Any
lazy from collections.abc import Awaitable, Callable
lazy from pathlib import Path

import pytest

from tests.relays.process import RelayProcess
from tests.relays.to_file import FileRelay, accepted_gap
from tests.waiting import eventually
lazy from tests.servers.postgres import Source

pytestmark = pytest.mark.postgres

ROW = "INSERT INTO outbox (id, aggregatetype, aggregateid, type, payload) VALUES"
PARK = {"CDC_ON_REFUSED": "park"}
UNCHECKED = """
ALTER TABLE outbox DROP CONSTRAINT outbox_pkey;
ALTER TABLE outbox ALTER id DROP NOT NULL
"""


async def shop_of(source: Source, tmp_path: Path) -> FileRelay:
    """Return a relay whose table accepts rows without an id."""
    await source.create_outbox()
    for statement in UNCHECKED.split(";"):
        await source.execute(statement)
    return FileRelay(source=source, path=tmp_path / "events")


async def parked(shop: FileRelay, *names: str) -> list[dict[str, Any]]:
    """Return the events that ``cdc parked`` lists."""
    action = ["show", *names] if names else ["list", "--json"]
    code, out, err = await shop.cdc("parked", *action, **PARK)
    assert code == 0, err
    found: list[dict[str, Any]] = json.loads(out)
    return found


async def has_parked(shop: FileRelay, count: int) -> list[dict[str, Any]]:
    async def are_there() -> list[dict[str, Any]]:
        found = await parked(shop)
        assert len(found) == count, found
        return found

    return await eventually(are_there, what=f"{count} parked events") or []


async def test_unmappable_rows_are_parked_with_their_successors(
    source: Source, tmp_path: Path
) -> None:
    """On every server and plugin; one is then discarded, and one delivered."""
    shop = await shop_of(source, tmp_path)
    before = await source.insert_event(key="k")
    await source.execute(f"{ROW} (NULL, 'order', 'k', 't', '{{\"n\": 1}}')")
    behind = await source.insert_event(key="k")
    await source.execute(f"{ROW} (gen_random_uuid(), 'a b', 'x', 't', 'null')")
    last = await source.insert_event(key="other")

    alarms = {"CDC_ALARMS__INTERVAL_S": "0.5"}
    async with shop.process(with_http=True, CDC_ON_REFUSED="park", **alarms) as relay:
        await relay.streaming()
        await shop.has(before, last)
        no_id, second, no_topic = await has_parked(shop, 3)
        await relay.shows("walferry_parked_events", 3)
        assert (await relay.status())["parked_events"] == 3
        line = await relay.logged(event="alarm_raised", alarm="parked")
        assert line["remedy"].startswith("`cdc parked` shows")
        assert await relay.stop() == 0
    assert shop.ids() == [before, last]
    assert (no_id["id"], no_id["topic"], no_id["key"]) == (None, None, "k")
    assert (second["id"], second["behind"]) == (behind, True)
    assert "topic 'outbox.event.a b' is not legal" in no_topic["reason"]
    (whole,) = await parked(shop, no_id["position"])
    assert whole["table"] == ["public", "outbox"]
    assert [value for _, _, value in whole["row"]][:6] == [
        *(None, "order", "k", "t", '{"n": 1}', None)
    ]

    # No relay is running, so the next one carries out the request.
    code, out, err = await shop.cdc(
        "parked", "discard", no_id["position"], "--yes", **PARK
    )
    assert (code, "none is running" in out) == (0, True), err
    async with shop.process(CDC_OUTBOX__TOPIC="orders", CDC_ON_REFUSED="park") as relay:
        await relay.streaming()
        await shop.has(behind)
        code, out, err = await shop.cdc("parked", "retry", no_topic["id"], **PARK)
        assert (code, out) == (0, "1 event delivered\n"), err
        later = await source.insert_event(key="k")
        await shop.has(later)
        assert await relay.stop() == 0

    assert shop.ids() == [before, last, behind, no_topic["id"], later]
    assert await parked(shop) == []


async def test_printed_command_parks_the_event_that_stopped_the_relay(
    source_of: Callable[..., Awaitable[Source]], tmp_path: Path
) -> None:
    """The event has no id, so the command must identify it otherwise."""
    source = await source_of("18")
    shop = await shop_of(source, tmp_path)
    await source.execute(
        f"{ROW} (gen_random_uuid(), 'order', 'a', 't', '1'),"
        " (NULL, 'order', 'b', 't', '2'), (gen_random_uuid(), 'order', 'c', 't', '3')"
    )
    async with shop.process(with_http=False) as relay:
        assert await relay.exited() == 5
    line = next(one for one in relay.log if one.get("event") == "giving_up")
    assert shop.ids() == []
    # `cdc check` gives the same information to someone without the log.
    assert "relay shop stopped at the transaction" in (await shop.cdc("check"))[1]

    command = line["remedy"].partition("to continue without this event: ")[2]
    program, *arguments = shlex.split(command.partition(";")[0])
    assert program == "cdc"
    code, _out, err = await shop.cdc(*arguments)
    assert code == 0, err

    async with shop.process() as relay:
        await relay.streaming()
        await eventually(lambda: len(shop.ids()) == 2, what="the other two")

        async def is_past() -> bool:
            return "; the server agrees" in (await shop.cdc("check"))[1]

        await eventually(is_past, what="the check finds nothing any more")
        assert [event["value"] for event in shop.events()] == ["1", "3"]
        (left,) = await parked(shop)
        assert (left["id"], left["key"]) == (None, "b")

        # This event can never be delivered, but the one after it could.
        behind = await source.insert_event(key="b")
        await has_parked(shop, 2)
        told = await relay.logged(event="event_parked")
        retry, discard = re.findall(r"cdc (parked [^;]+)", told["remedy"])
        code, _out, err = await shop.cdc(*retry.split())
        assert (code, discard in err) == (5, True), err
        failed = await relay.logged(event="retry_failed", position=left["position"])
        assert "its id is NULL" in failed["reason"]

        # Blocked events may scroll the cause out of view, so the summary repeats it.
        _code, out, summary = await shop.cdc("parked")
        assert len(out.splitlines()) == 2
        assert failed["reason"] in summary
        assert discard in summary

        code, _out, err = await shop.cdc(*discard.split())
        assert code == 0, err
        await shop.has(behind)
        await relay.logged(event="event_discarded", position=left["position"])
        await relay.logged(event="parked_delivered", events=1)
        assert await relay.stop() == 0


async def test_skipped_event_is_logged_and_the_stream_continues(
    source_of: Callable[..., Awaitable[Source]], tmp_path: Path
) -> None:
    source = await source_of("18")
    shop = await shop_of(source, tmp_path)
    await source.execute(f"{ROW} (NULL, 'order', 'k', 't', '1')")
    behind = await source.insert_event(key="k")
    async with shop.process(CDC_ON_REFUSED="skip") as relay:
        await relay.streaming()
        await shop.has(behind)
        line = await relay.logged(event="event_skipped")
        assert await relay.stop() == 0

    assert "its id is NULL" in line["reason"]
    assert await parked(shop) == []


async def test_parked_row_does_not_block_a_resnapshot(
    source_of: Callable[..., Awaitable[Source]], tmp_path: Path
) -> None:
    """The resnapshot cannot map it either, and leaves it parked."""
    source = await source_of("18")
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    settings = PARK | {"CDC_ON_SLOT_LOSS": "resnapshot"}
    async with RelayProcess(shop.settings(**settings)) as relay:
        await relay.streaming()
        no_topic = await source.insert_event("a b", key="k")
        await shop.has(await source.insert_event())
        await relay.kill()
    await source.slot_at_rest()
    await source.drop_slot()

    missed = await source.insert_event()
    async with RelayProcess(shop.settings(**settings)) as relay:
        await relay.streaming()
        await shop.has(missed, await source.insert_event())
        assert await relay.stop() == 0
    assert [one["id"] for one in await parked(shop)] == [no_topic]


@pytest.mark.slow
async def test_parked_row_does_not_block_an_unproven_replay(
    source_of: Callable[..., Awaitable[Source]], tmp_path: Path
) -> None:
    source = await source_of("18")
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.run_once(1)
    before = shop.sidecar.read_bytes()
    no_topic = await source.insert_event("a b", key="k")
    await shop.run_once(1, CDC_ON_REFUSED="park")
    shop.sidecar.write_bytes(before)
    await source.slot_at_rest()
    await source.drop_slot()
    missed = await source.insert_event()
    lost = await shop.refuses("slot_lost")
    code, _, err = await shop.cdc("adopt", "--accept-gap", accepted_gap(lost))
    assert code == 0, err

    code, _, err = await shop.cdc("replay", "--unproven", "--yes")

    assert code == 0, err
    assert missed in shop.ids()
    assert [one["id"] for one in await parked(shop)] == [no_topic]


async def test_missing_parking_store_is_reported_at_startup(
    source_of: Callable[..., Awaitable[Source]], tmp_path: Path
) -> None:
    source = await source_of("18")
    shop = await shop_of(source, tmp_path)
    async with shop.process(
        with_http=False, CDC_JSONL__PATH="-", CDC_ON_REFUSED="park"
    ) as relay:
        assert await relay.exited() == 2
    assert "CDC_ON_REFUSED=stop or skip" in relay.stderr


async def test_list_and_page_show_type_and_time_but_only_the_list_the_key(
    source_of: Any, tmp_path: Path
) -> None:
    """For a row that cannot be mapped, and for an event that waits behind it."""
    source = await source_of("18", "pgoutput")
    shop = await shop_of(source, tmp_path)
    await source.execute(
        f"{ROW} (gen_random_uuid(), 'a b', E'k\\x1b[1m', 'Placed', '1')"
    )
    await source.execute(
        f"{ROW} (gen_random_uuid(), 'order', E'k\\x1b[1m', 'Paid', '2')"
    )

    async with shop.process(with_http=True, **PARK) as relay:
        first, second = await has_parked(shop, 2)
        await relay.shows("walferry_parked_events", 2)
        page = json.loads((await relay.get("/page.json"))[1])

    assert (first["type"], second["type"]) == ("Placed", "Paid")
    at = datetime.fromtimestamp(first["timestamp_ms"] // 1000, UTC)
    time = f"{at:%Y-%m-%dT%H:%M:%SZ}"
    (table,) = (one for one in page["tables"] if "Type" in one["columns"])
    row = dict(zip(table["columns"], table["rows"][0], strict=True))
    assert (row["Type"], row["Time"]) == ("Placed", time)
    lines = (await shop.cdc("parked", **PARK))[1].splitlines()
    assert {time, r"k\x1b[1m", "Placed"} <= set(lines[0].split())
    assert "Paid" in lines[1].split()
