"""The procedures in ``docs/`` work as printed."""

import contextlib
import json
import re
import sqlite3
lazy from collections.abc import Awaitable, Callable
lazy from pathlib import Path

import pytest

from docs.lists import ROOT
from tests.relays.process import RelayProcess, cdc, environment
from tests.relays.to_file import FileRelay
from tests.waiting import eventually
lazy from tests.servers.postgres import Source


def printed(page: str, language: str) -> str:
    """Return the first code block of a page in this language."""
    text = (ROOT / "docs" / page).read_text("utf-8")
    found = re.search(
        rf"^ *```{language}\n(.*?)^ *```$", text, re.MULTILINE | re.DOTALL
    )
    assert found is not None
    return found[1]


@pytest.fixture
async def source(source_of: Callable[..., Awaitable[Source]]) -> Source:
    return await source_of("18", "pgoutput")


async def test_custom_sink_gets_every_event(
    source: Source, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "shop_sink.py").write_text(printed("own-sink.md", "python"), "utf-8")
    monkeypatch.chdir(tmp_path)
    settings = environment(source, CDC_SINK="shop_sink:Sink")
    code, out, err = await cdc("init", "--yes", settings=settings)
    assert code == 0, out + err

    async with RelayProcess(settings) as process:
        await process.streaming()
        ids = {await source.insert_event() for _ in range(3)}

        def stored() -> bool:
            with contextlib.closing(sqlite3.connect("events.db")) as file:
                return {row[0] for row in file.execute("SELECT id FROM events")} == ids

        await eventually(stored, 20.0, what="every event is in the file")
        assert await process.stop() == 0


async def test_poller_that_deletes_its_rows_is_replaced(
    source: Source, tmp_path: Path
) -> None:
    relay = FileRelay(source=source, path=tmp_path / "events")
    lines = printed("moving-from-polling.md", "").split()
    settings = dict(line.split("=", 1) for line in lines) | {"CDC_SNAPSHOT": "outbox"}
    await source.execute(
        "CREATE TABLE public.events (event_id uuid DEFAULT gen_random_uuid(),"
        " order_id text, event_type text, payload jsonb, is_published bool,"
        " created_at timestamptz DEFAULT now())"
    )

    async def insert(*, is_published: bool = False) -> str:
        row = await source.fetch(
            "INSERT INTO events (order_id, event_type, payload, is_published)"
            " VALUES ('17', 'Placed', '{}', %s) RETURNING event_id::text",
            is_published,
        )
        return str(row[0]["event_id"])

    await insert(is_published=True)
    pending = [await insert() for _ in range(3)]
    for command in (["init", "--yes"], ["check"]):
        code, out, err = await relay.cdc(*command, **settings)
        assert code == 0, out + err
    pending.append(await insert())
    await source.execute("DELETE FROM events WHERE is_published")

    async with RelayProcess(relay.settings(**settings)) as process:
        await process.streaming()
        pending.append(await insert())
        await relay.has(*pending)
        assert await process.stop() == 0

    assert relay.ids() == pending
    code, out, err = await relay.cdc(
        "prune", "--yes", "--keep", "1s", "--json", **settings
    )
    assert (code, json.loads(out)[0]["unproven"]) == (0, 0), err
    assert {(event["topic"], event["key"]) for event in relay.events()} == {
        ("orders", "17")
    }
