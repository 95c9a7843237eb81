"""Incidents from an operator's view: the printed command resolves each one.

Every command that these tests run is extracted from the output.
"""

import asyncio
import json
import re
import shlex
from contextlib import AsyncExitStack
from dataclasses import replace
from typing import Any
lazy from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
lazy from pathlib import Path

import pytest

from tests.integration.slots.stage import Command
from tests.relays.terminal import Terminal
from tests.relays.to_file import FileRelay
from tests.servers.postgres import Source, connect
from tests.servers.postgres_template import TemplatePostgres
from tests.waiting import eventually
lazy from cdc.local import LocalPostgres

pytestmark = pytest.mark.postgres

# WAL segments of 1 MB, of which a slot may retain two, and no automatic checkpoints.
TIGHT = {
    "max_slot_wal_keep_size": "2MB",
    "max_wal_size": "256MB",
    "min_wal_size": "2MB",
    "checkpoint_timeout": "1h",
    "fsync": "off",
}
COMMAND = re.compile(r"cdc ((?:init|recover|resnapshot|adopt)\b[^;`]*)")
STATEMENTS = re.compile(r"(?:(?:ALTER|CREATE|GRANT|SELECT) [^;]+;\s*)+")
MOST_ADVICE = 5


@pytest.fixture(scope="module")
def tight_server() -> Iterator[LocalPostgres]:
    with TemplatePostgres("18", settings=TIGHT, wal_segment_mb=1) as server:
        yield server


@pytest.fixture
async def tight(
    tight_server: LocalPostgres, tmp_path: Path
) -> AsyncIterator[FileRelay]:
    """A relay that has published three events, where a slot may retain 2 MB.

    Its slot is the only one, and has a name that does not mention walferry.
    """
    async with Source(tight_server, "18", "pgoutput") as source:
        source.slot = "orders"
        shop = FileRelay(source=source, path=tmp_path / "events")
        code, _out, err = await shop.cdc("init")
        assert code == 0, err
        await shop.run_once()
        yield shop
        await type_sql(source, "ALTER SYSTEM RESET ALL; SELECT pg_reload_conf();")


@pytest.fixture
async def shop(
    source_of: Callable[..., Awaitable[Source]], tmp_path: Path
) -> FileRelay:
    """A relay that has published three events and was stopped gracefully."""
    source = await source_of("18", "pgoutput")
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.run_once()
    return shop


@pytest.fixture
def slots(capsys: pytest.CaptureFixture[str]) -> Command:
    return Command(capsys)


def commands(text: str) -> list[list[str]]:
    """Return the arguments of each backquoted ``cdc`` command in a text."""
    return [shlex.split(found) for found in re.findall(r"`cdc ([^`]+)`", text)]


async def type_in(shop: FileRelay, arguments: list[str], **changes: str) -> None:
    """Run a ``cdc`` command as printed, on a terminal, and answer its question."""
    async with Terminal(*arguments, settings=shop.settings(**changes)) as terminal:
        terminal.type("y\n")
        assert await terminal.exited(60.0) == 0, terminal.text


async def type_sql(source: Source, text: str) -> None:
    """Run the first SQL statements in a text, as the server's administrator."""
    found = STATEMENTS.search(text.replace("then, separately: ", ""))
    assert found is not None, text
    async with await connect(source.server.dsn(source.database)) as admin:
        for statement in found[0].split(";")[:-1]:
            await admin.execute(statement.encode())


async def do_as_told(shop: FileRelay) -> list[str]:
    """Run the first remedy of ``cdc check`` until it passes; return the failures."""
    done: list[str] = []
    while True:
        _code, out, _err = await shop.cdc("check", "--json")
        found = [one for one in json.loads(out) if one["status"] == "failure"]
        if not found:
            return done
        assert len(done) < MOST_ADVICE, (done, found)
        remedy = found[0]["remedy"]
        done.append(found[0]["name"])
        if command := COMMAND.search(remedy):
            await type_in(shop, shlex.split(command[1]))
        else:
            await type_sql(shop.source, remedy)
        if "then restart Postgres" in remedy:
            await shop.source.disconnect()
            await asyncio.to_thread(shop.source.server.restart)


async def write_wal(source: Source, megabytes: int) -> None:
    """Write WAL that belongs to no table."""
    message = "pg_logical_emit_message(false, 'junk', repeat('x', 1000000))"
    await source.fetch(f"SELECT {message} FROM generate_series(1, {megabytes})")


async def lose_slot(source: Source) -> None:
    """Write until the server has removed the WAL that the slot needs."""

    async def is_lost() -> bool:
        await write_wal(source, 5)
        await source.fetch("SELECT pg_switch_wal()")
        await source.execute("CHECKPOINT")
        row = await source.slot_row()
        return row is not None and row["wal_status"] == "lost"

    await eventually(is_lost, 30.0, what="the slot is lost")


async def flows_again(shop: FileRelay, *missed: str) -> None:
    """Start the relay, and assert that missed and new events each arrive once."""
    async with shop.process() as relay:
        await relay.streaming()
        await shop.has(*missed, await shop.source.insert_event())
        assert await relay.stop() == 0
    assert len(shop.ids()) == len(set(shop.ids()))


async def test_lost_slot_has_same_remedy_everywhere(
    tight: FileRelay, slots: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`slots`, the alarm in the relay's log and `cdc run` name the same command."""
    shop = tight
    missed = await shop.source.insert_event()
    await lose_slot(shop.source)
    monkeypatch.setenv("SLOTS_DSN", shop.source.dsn)

    assert await slots(None, "why", "--sample", "0") == 0
    assert "for a walferry relay, `cdc recover`" in slots.out
    monkeypatch.setenv("CDC_SLOT__NAME", shop.source.slot)
    assert await slots(None, "why", "--sample", "0") == 0
    assert "slots drop" not in slots.out
    (command,) = commands(slots.out)

    async with shop.process(CDC_ALARMS__INTERVAL_S="1") as relay:
        line = await relay.logged(event="alarm_raised", alarm="lost")
        assert commands(line["remedy"]) == [command]
        assert "slots drop" not in line["remedy"]
        assert await relay.stop() == 4
    assert f"  cdc {shlex.join(command)}\n" in relay.stderr

    await type_in(shop, command)
    await flows_again(shop, missed)


async def test_slot_at_its_limit_is_saved_and_relay_continues(
    tight: FileRelay, slots: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While the slot has no consumer, its WAL is saved first, then the relay."""
    monkeypatch.setenv("SLOTS_DSN", tight.source.dsn)
    monkeypatch.setenv("CDC_SLOT__NAME", tight.source.slot)
    missed = await tight.source.insert_event()
    await write_wal(tight.source, 4)

    assert await slots(None, "why", "--sample", "0") == 0
    assert "the next checkpoint removes the WAL" in slots.out
    await type_sql(tight.source, slots.out)

    async def is_in_force() -> bool:
        # Reconnect: a new connection is accepted only after all backends were
        # signalled.
        await tight.source.disconnect()
        return bool(await tight.source.value("SHOW max_slot_wal_keep_size") != "2MB")

    await eventually(is_in_force, 10.0)
    await tight.source.execute("CHECKPOINT")
    assert await slots(None, "why", "--sample", "0") == 0
    assert "no consumer connected since" in slots.out
    assert commands(slots.out)[0] == ["run"]
    await flows_again(tight, missed)


async def test_suggested_sql_unblocks_a_relay_waiting_for_an_inactive_standby(
    tight: FileRelay, slots: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = tight.source
    monkeypatch.setenv("SLOTS_DSN", source.dsn)
    await source.fetch("SELECT pg_create_physical_replication_slot('gone')")
    await source.execute("ALTER SYSTEM SET synchronized_standby_slots = 'gone'")
    await source.fetch("SELECT pg_reload_conf()")
    try:
        async with tight.process() as relay:
            held = await source.insert_event()

            async def is_told() -> bool:
                status, reason = await relay.get("/readyz")
                return status == 503 and "the server is waiting for a standby" in reason

            await eventually(is_told, what="it is not ready, and says why")
            line = await relay.logged(event="standby_awaited")
            assert (await relay.status())["remedy"] == line["remedy"]
            (command,) = re.findall("`slots ([^`]+)`", line["remedy"])
            _code, out, _err = await tight.cdc("check", "--json")
            check = next(it for it in json.loads(out) if it["name"] == "slot.standbys")
            assert "synchronized_standby_slots = ''" in check["remedy"]
            # This slot is the most urgent one, but dropping it would not help.
            assert await slots(None, "why", "gone", "--sample", "0") == 0
            assert "first ALTER SYSTEM SET synchronized_standby_slots" in slots.out
            assert await slots(None, *command.split(), "--sample", "0") == 0
            assert "slot gone is inactive" in slots.out
            assert held not in tight.ids()

            await type_sql(source, slots.out)

            await tight.has(held, await source.insert_event())
            assert await relay.stop() == 0
    finally:
        await source.fetch("SELECT pg_drop_replication_slot('gone')")


async def test_remedy_ends_wal_retaining_transaction_in_other_database(
    shop: FileRelay, slots: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Events keep flowing throughout; only disk space is at risk."""
    source = shop.source
    monkeypatch.setenv("SLOTS_DSN", source.dsn)

    async def why() -> str:
        assert await slots(None, "why", source.slot, "--sample", "0") == 0
        return slots.out

    async with shop.process() as relay, AsyncExitStack() as cleanup:
        await relay.streaming()
        forgotten = await connect(source.server.dsn("postgres"))
        cleanup.push_async_callback(forgotten.close)
        await forgotten.execute("BEGIN")
        await forgotten.execute("SELECT pg_current_xact_id()")
        await source.execute("CHECKPOINT")  # shows that the transaction came first
        await write_wal(source, 3)
        await shop.has(await source.insert_event())

        async def is_named() -> bool:
            return "pg_terminate_backend" in await why()

        await eventually(is_named)
        assert "database postgres" in slots.out
        await type_sql(source, slots.out)

        async def is_let_go() -> bool:
            await source.fetch("SELECT pg_log_standby_snapshot()")
            held = await source.value(
                "SELECT confirmed_flush_lsn - restart_lsn FROM pg_replication_slots"
                " WHERE slot_name = %s",
                source.slot,
            )
            return bool(held < 1_000_000)

        await eventually(is_let_go, what="the WAL is not kept any more")
        await shop.has(await source.insert_event())
        assert await relay.stop() == 0


async def test_slot_dropped_during_downtime_is_not_recreated_over_gap(
    shop: FileRelay,
) -> None:
    """Whatever else is wrong, a recreated slot would hide the gap from the relay."""
    await shop.source.drop_slot()
    missed = await shop.source.insert_event()
    await shop.source.execute("ALTER PUBLICATION walferry DROP TABLE outbox")

    code, out, _err = await shop.cdc("check", "--json")

    assert code == 3
    found = {one["name"]: one for one in json.loads(out) if one["status"] == "failure"}
    assert len(found) > 1
    remedy = found["slot.exists"]["remedy"]
    assert remedy == "cdc recover"
    assert "create_logical_replication_slot" not in out

    await shop.source.execute("ALTER PUBLICATION walferry ADD TABLE outbox")
    await type_in(shop, shlex.split(remedy.partition(";")[0])[1:])
    await flows_again(shop, missed)


async def made_again(source: Source) -> None:
    await source.drop_slot()
    await source.insert_event()
    await source.create_slot()


async def without_publication(source: Source) -> None:
    await source.execute("DROP PUBLICATION walferry")


async def without_the_table(source: Source) -> None:
    await source.execute("ALTER PUBLICATION walferry DROP TABLE outbox")


@pytest.mark.parametrize(
    ("happens", "found"),
    [
        (made_again, ["position.agreement"]),
        (Source.advance_slot, ["position.agreement"]),
        (without_publication, ["publication.exists", "position.agreement"]),
        (without_the_table, ["publication.covers", "position.agreement"]),
    ],
)
async def test_printed_remedy_recovers_all_events(
    shop: FileRelay, happens: Callable[[Source], Awaitable[None]], found: list[str]
) -> None:
    """The slot or the publication was changed while the relay was down."""
    await shop.source.insert_event()
    await happens(shop.source)
    await shop.source.insert_event()

    assert await do_as_told(shop) == found

    every = await shop.source.fetch("SELECT id::text FROM outbox")
    await flows_again(shop, *(row["id"] for row in every))


async def test_remedies_printed_by_cdc_check_configure_the_server(
    private_postgres: Callable[..., Any],
    source_of: Callable[..., Awaitable[Source]],
    tmp_path: Path,
) -> None:
    """Covers the first setup, and a server update that disallows the plugin."""
    server = private_postgres("15", settings={"wal_level": "replica"})
    source = await source_of("15", "wal2json", server=server)
    await source.execute("CREATE ROLE relay LOGIN")
    await source.execute(f"ALTER DATABASE {source.database} OWNER TO relay")
    await source.disconnect()
    source.dsn = server.dsn(source.database, "relay")
    shop = FileRelay(source=source, path=tmp_path / "events")

    assert await do_as_told(shop) == [
        "postgres.wal_level",
        "postgres.replication",
        "slot.exists",
    ]
    await shop.run_once()

    missed = await source.insert_event()
    server.set(output_plugin_libraries="pgoutput, test_decoding")
    await type_sql(source, "ALTER ROLE relay NOREPLICATION; SELECT pg_reload_conf();")
    assert await do_as_told(shop) == ["postgres.replication", "plugin.allowed"]
    await flows_again(shop, missed)


async def test_second_relay_runs_once_given_its_own_slot(
    shop: FileRelay, tmp_path: Path
) -> None:
    """Until then the second one is refused, and the first one is not disturbed."""
    archive = replace(shop, name="archive", path=tmp_path / "archive")
    async with shop.process() as first:
        await first.streaming()
        for one, status in (shop, "ok"), (archive, "warning"):
            _code, out, _err = await one.cdc("check", "--json")
            free = next(it for it in json.loads(out) if it["name"] == "slot.free")
            assert free["status"] == status, free
        _, remedy = await archive.stops()
        own = dict(re.findall(r"(CDC_\w+)=(\S+)", remedy.partition(";")[0]))
        own["CDC_SLOT__NAME"] += f"_{shop.source.slot}"  # the server is shared
        await archive.succeeds("init", **own)
        async with archive.process(**own) as second:
            await second.streaming()
            event = await shop.source.insert_event()
            await shop.has(event)
            await archive.has(event)
            assert await second.stop() == 0
        assert await first.stop() == 0
