"""A slot is invalidated or dropped, and a new one would silently skip events.

The relay must report the loss and wait for an operator.
"""

import json
import signal
lazy from collections.abc import Awaitable, Callable, Iterator
lazy from pathlib import Path

import pytest

from tests.relays.process import RelayProcess
from tests.relays.to_file import FileRelay
from tests.servers.postgres_template import TemplatePostgres
from tests.waiting import eventually
lazy from cdc.local import LocalPostgres
lazy from tests.servers.postgres import Source

COMBINATIONS = [("15", "wal2json"), ("15", "pgoutput"), ("18", "pgoutput")]
# WAL segments of 1 MB, of which a slot may retain two.
SETTINGS = {
    "fsync": "off",
    "max_slot_wal_keep_size": "2MB",
    "max_wal_size": "4MB",
    "min_wal_size": "2MB",
}
FILL = (
    "SELECT count(pg_logical_emit_message(false, 'junk', repeat('x', 1000000)))"
    " FROM generate_series(1, 5)"
)


class TightServers:
    """Servers that retain almost no WAL for a slot, each started on first use."""

    def __init__(self) -> None:
        self._servers: dict[str, LocalPostgres] = {}

    def __getitem__(self, major: str) -> LocalPostgres:
        if major not in self._servers:
            server = TemplatePostgres(major, settings=SETTINGS, wal_segment_mb=1)
            self._servers[major] = server.__enter__()
        return self._servers[major]

    def close(self) -> None:
        for server in self._servers.values():
            server.close()


@pytest.fixture(scope="module")
def tight_servers() -> Iterator[TightServers]:
    servers = TightServers()
    yield servers
    servers.close()


@pytest.fixture(params=COMBINATIONS, ids="-".join)
async def shop(
    request: pytest.FixtureRequest,
    tight_servers: TightServers,
    source_of: Callable[..., Awaitable[Source]],
    tmp_path: Path,
) -> FileRelay:
    """A relay that has published three events and was stopped gracefully."""
    major, plugin = request.param
    source = await source_of(major, plugin, server=tight_servers[major])
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.run_once()
    return shop


async def lose_slot(source: Source) -> None:
    """Write until the server has removed the WAL that the slot needs."""

    async def is_lost() -> bool:
        await source.fetch(FILL)
        await source.fetch("SELECT pg_switch_wal()")
        await source.execute("CHECKPOINT")
        row = await source.slot_row()
        assert row is not None
        return bool(row["wal_status"] == "lost")

    await eventually(is_lost, 30.0, what="the slot is lost")


def has_screen(text: str, shop: FileRelay) -> None:
    """Assert that the report has every part, from the cause to the commands."""
    position = shop.position()
    assert position.last_transaction is not None
    assert "walferry stopped: slot " in text
    assert f"last position   {position.end_lsn}, stored 20" in text
    last = position.last_transaction
    assert f"transaction {last.xid}, ends at {last.end_lsn}," in text
    assert f"may be missing  events committed after {position.end_lsn}" in text
    assert "WAL since then" in text
    assert "Nothing is published until you choose" in text
    assert "  cdc recover\n" in text
    assert "  cdc recover --skip-missing\n" in text


async def test_a_slot_lost_by_the_wal_limit_stops_the_relay_at_once(
    shop: FileRelay,
) -> None:
    """It exits with code 4 and a report after one attempt, and leaves the slot."""
    await shop.source.insert_event(key="missed")
    await lose_slot(shop.source)

    stderr = await shop.refuses("slot_lost")

    has_screen(stderr, shop)
    if int(shop.source.version) >= 17:
        assert "is lost (wal_removed)" in stderr
    assert "raise max_slot_wal_keep_size to at least" in stderr
    problems = json.loads((await shop.cdc("status", "--json"))[1])["problems"]
    assert sum("cdc recover" in one["remedy"] for one in problems) == 1, problems
    row = await shop.source.slot_row()
    assert row is not None
    assert row["wal_status"] == "lost"


async def test_relay_with_an_endpoint_pauses_and_reports_it(
    shop: FileRelay,
) -> None:
    """It is live but not ready; /status and the metrics show the state."""
    await lose_slot(shop.source)
    before = shop.events()

    async with shop.process() as relay:
        line = await relay.logged(event="giving_up")
        assert line["kind"] == "slot_lost"
        assert (await relay.get("/livez"))[0] == 200
        code, body = await relay.get("/readyz")
        assert code == 503
        assert "slot_lost" in body
        status = await relay.status()
        assert status["state"] == "slot_lost"
        assert status["ready"] is False
        assert status["reason"] == f"slot_lost: {line['reason']}"
        has_screen("\n".join(status["screen"]) + "\n", shop)
        page = json.loads((await relay.get("/page.json"))[1])
        assert page["advice"][0]["remedies"][0].startswith("`cdc recover`: ")
        assert await relay.metric("walferry_state", state="slot_lost") == 1
        assert await relay.metric("walferry_state", state="streaming") == 0
        assert await relay.metric("walferry_events_published_total") == 0

        assert await relay.stop() == 4

    assert len([one for one in relay.log if one.get("event") == "giving_up"]) == 1
    assert "Traceback" not in relay.stderr
    assert shop.events() == before


async def test_slot_lost_while_streaming_pauses_the_relay(
    tight_servers: TightServers,
    source_of: Callable[..., Awaitable[Source]],
    tmp_path: Path,
) -> None:
    """The disconnect looks like a restart; the next connection reveals the loss."""
    source = await source_of(server=tight_servers["18"])
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    async with shop.process() as relay:
        await relay.streaming()
        await shop.has(await source.insert_event())
        relay.signal(signal.SIGSTOP)
        await lose_slot(source)
        relay.signal(signal.SIGCONT)
        line = await relay.logged(30.0, event="giving_up")
        assert line["kind"] == "slot_lost"
        assert await relay.metric("walferry_state", state="slot_lost") == 1
        assert await relay.stop() == 4


async def test_dropped_slot_is_a_loss_and_not_a_first_start(
    source: Source, tmp_path: Path
) -> None:
    """Neither the relay nor `cdc init` creates a new slot."""
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.run_once()
    await source.drop_slot()
    await source.insert_event(key="missed")

    stderr = await shop.refuses("slot_lost")

    has_screen(stderr, shop)
    assert f"slot {source.slot} no longer exists" in stderr
    assert await source.slot_row() is None

    code, _out, err = await shop.cdc("init", "--yes")
    assert code == 4
    assert f"slot {source.slot} is gone" in err
    assert str(shop.position().end_lsn) in err
    assert await source.slot_row() is None


async def test_paused_relay_resumes_after_the_operator_acts(
    source: Source, tmp_path: Path
) -> None:
    """No restart is needed."""
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.run_once()
    await source.drop_slot()
    missed = await source.insert_event(key="missed")
    async with shop.process() as relay:
        await relay.logged(event="giving_up")
        gap = str(shop.position().end_lsn)

        code, out, err = await shop.cdc("adopt", "--yes", "--accept-gap", gap)

        assert code == 0, err
        assert f"new slot {source.slot} created" in out
        await relay.streaming()
        await shop.has(await source.insert_event(key="after"))
        assert (await relay.status())["screen"] == []
        assert await relay.stop() == 0
    assert missed not in shop.ids()


async def test_first_start_without_a_slot_suggests_cdc_init(
    source: Source, tmp_path: Path
) -> None:
    """It exits with code 3, and creates and stores nothing."""
    await source.create_outbox()
    await source.drop_slot()
    shop = FileRelay(source=source, path=tmp_path / "events")
    async with shop.process(with_http=False) as relay:
        assert await relay.exited() == 3
    assert f"slot {source.slot} does not exist" in relay.stderr
    assert "cdc init" in relay.stderr
    assert not shop.sidecar.exists()
    assert await source.slot_row() is None


async def test_lost_slot_at_a_first_start_needs_an_operator(
    tight_servers: TightServers,
    source_of: Callable[..., Awaitable[Source]],
    tmp_path: Path,
) -> None:
    source = await source_of(server=tight_servers["18"])
    await source.create_outbox()
    await lose_slot(source)
    shop = FileRelay(source=source, path=tmp_path / "events")
    async with RelayProcess(shop.settings(), with_http=False) as relay:
        assert await relay.exited() == 4
    assert f"slot {source.slot} is lost" in relay.stderr
    assert not shop.sidecar.exists()


async def test_slot_invalidated_for_idleness_counts_as_lost(
    private_postgres: Callable[..., LocalPostgres],
    source_of: Callable[..., Awaitable[Source]],
    tmp_path: Path,
) -> None:
    """A larger WAL limit would not have helped, and is not suggested."""
    server = private_postgres("18", settings={"idle_replication_slot_timeout": "1s"})
    source = await source_of(server=server)
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.run_once()

    async def is_invalidated() -> bool:
        await source.execute("CHECKPOINT")
        row = await source.slot_row()
        assert row is not None
        return bool(row["invalidation_reason"] == "idle_timeout")

    await eventually(is_invalidated, 20.0, what="the slot is idle for too long")

    stderr = await shop.refuses("slot_lost")

    has_screen(stderr, shop)
    assert "is lost (idle_timeout)" in stderr
    _log, _stopped, shown = stderr.partition("walferry stopped: ")
    assert "max_slot_wal_keep_size" not in shown
