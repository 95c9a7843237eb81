"""What an operator reads about a rejected event, from the stop to a failed retry."""

import json
import re

import pytest

from tests.relays.terminal import Terminal
from tests.relays.to_file import FileRelay

pytestmark = pytest.mark.postgres


@pytest.fixture
async def shop(source_of, tmp_path):
    source = await source_of("18")
    await source.create_outbox()
    return FileRelay(source=source, path=tmp_path / "events")


def line_with(command, text):
    return next(line for line in text.splitlines() if command in line)


async def test_each_way_past_a_rejected_event_has_its_own_line(shop):
    await shop.source.insert_event("not a topic")
    async with Terminal(
        "run", settings=shop.settings(CDC_LOG__FORMAT="console")
    ) as run:
        assert await run.exited() == 5
        await run.shows("--accept-gap")
    _, status, _ = await shop.cdc("status")

    for text in (run.text, status):
        line = line_with("cdc parked park", text)
        assert len(line) < 120
        assert line != line_with("--accept-gap", text)
    await shop.succeeds(*line.partition(": cdc ")[2].split())


async def test_current_reason_is_shown_and_a_long_payload_is_shortened(shop):
    long = "x" * 50_000
    event_id = await shop.source.insert_event("first mistake", payload={"text": long})
    async with shop.process(CDC_ON_REFUSED="park") as relay:
        await relay.logged(event="event_parked")
        await shop.source.execute("UPDATE outbox SET aggregatetype = 'second mistake'")
        await shop.output("parked", "retry", "--all", code=5)
        assert await relay.stop() == 0

    for command in ("parked", "status"):
        _, out, _ = await shop.cdc(command)
        assert "second mistake" in out
        assert "first mistake" not in out

    async with Terminal("parked", "show", event_id, settings=shop.settings()) as show:
        remedy = await show.shows("--json")
    assert len(show.text) < 5000
    whole = await shop.succeeds(*re.findall(r"cdc (.*)", remedy)[0].split())
    assert long in whole
    assert long in await shop.succeeds("parked", "show", "--all")
    assert json.loads(await shop.succeeds("parked", "show", event_id)) == json.loads(
        whole
    )
