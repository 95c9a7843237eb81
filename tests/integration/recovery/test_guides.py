"""The commands in the guides to slots and recovery print what the guides show."""

import re
import shlex

import pytest

from tests.guides import blocks, is_shown, section
from tests.relays.process import program
from tests.relays.to_file import FileRelay

pytestmark = pytest.mark.postgres

NUMBERED = """
CREATE TABLE outbox (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, aggregatetype text,
    aggregateid text, type text, payload jsonb, headers jsonb,
    created_at timestamptz NOT NULL DEFAULT now())
"""


def examples(page):
    """Yield the arguments of each command in a page, and the output that it shows."""
    for block in blocks(page, "console"):
        command, _, shown = block.rpartition("$ ")[2].partition("\n")
        yield shlex.split(command)[1:], shown


@pytest.mark.slow
async def test_recovery(source_of, tmp_path):
    source = await source_of("18")
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.succeeds("init", "--yes")
    await shop.run_once(12)
    await source.drop_slot()
    await source.execute(
        "INSERT INTO outbox (aggregatetype, aggregateid, type)"
        " SELECT 'order', n, 'Placed' FROM generate_series(1, 900) AS n"
    )

    # Old rows are counted only if the relay has stopped right after their events.
    present = re.compile(r"; the sink already [^.]*")
    for arguments, shown in examples("docs/recovery.md"):
        printed = (await shop.succeeds(*arguments)).replace(source.slot, "walferry")
        assert is_shown(present.sub("", printed), present.sub("", shown)), printed

    assert len(shop.ids()) == len(set(shop.ids())) == 912


async def test_slot_that_fills_the_disk(source_of, private_postgres):
    source = await source_of("18", server=private_postgres("18"))
    source.slot = "old_search"
    await source.create_slot()
    await source.execute(
        "SELECT pg_logical_emit_message(true, '', repeat('x', 999999))"
    )

    # The table's layout and the units depend on the machine, so compare only the words.
    for arguments, shown in examples("docs/runbook.md"):
        code, out, err = await program(
            "slots.cli", arguments, {"SLOTS_DSN": source.dsn}
        )
        assert code == 0, err
        printed = iter(re.findall(r"[a-z_]{5,}", out))
        assert all(word in printed for word in re.findall(r"[a-z_]{5,}", shown)), out

    assert await source.slot_row() is None


def rebuild():
    """Return the guide's SQL for a rebuild, and the commands that follow it."""
    steps = section("docs/lifecycle.md", "Rebuilding the table")
    (swap,) = (sql for sql in blocks("docs/lifecycle.md", "sql") if sql in steps)
    return swap, [one.split() for one in re.findall(r"Run `cdc (.*?)`", steps)]


@pytest.mark.parametrize("is_emptied", [False, True])
async def test_rebuild_continues_the_ids(source_of, tmp_path, is_emptied):
    """A waiting event with the same id and key would hide the new table's row."""
    source = await source_of("18")
    await source.execute(NUMBERED)
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.succeeds("init", "--yes")
    ids = [*await shop.run_once(1), await source.insert_event()]
    if is_emptied:
        await source.execute("DELETE FROM outbox")

    swap, commands = rebuild()
    await source.execute(swap)
    ids += [await source.insert_event() for _ in range(2)]
    for command in commands:
        await shop.succeeds(*command)
    ids += await shop.run_once(1)

    assert len(set(ids)) == 5
    assert set(shop.ids()) == set(ids)


@pytest.mark.parametrize(
    ("kind", "version", "plugin"),
    [("slot", "18", "pgoutput"), ("slot", "15", "wal2json"), ("polling", "18", "")],
)
async def test_rebuilding_the_table(source_of, tmp_path, kind, version, plugin):
    source = await source_of(version, plugin or "pgoutput")
    shop = FileRelay(
        source=source, path=tmp_path / "events", overrides={"CDC_SOURCE": kind}
    )
    await shop.succeeds("init", "--yes")
    before = await shop.run_once()

    swap, commands = rebuild()
    await source.execute(swap)
    for command in commands:
        await shop.succeeds(*command)
    after = await shop.run_once()

    assert shop.ids() == [*before, *after]
    assert await source.value("SELECT count(DISTINCT seq) FROM outbox") == 6


async def test_replay_since_an_age(source_of, tmp_path):
    shop = FileRelay(source=await source_of("18"), path=tmp_path / "events")
    await shop.succeeds("init", "--yes")
    ids = {hours: await shop.source.insert_event() for hours in (3, 1, 0)}
    for hours, event_id in ids.items():
        await shop.source.execute(
            "UPDATE outbox SET created_at = now() - %s * interval '1h' WHERE id = %s",
            hours,
            event_id,
        )

    await shop.succeeds("replay", "--since", "2h", "--until", "30m", "--yes")
    assert shop.ids() == [ids[1]]
