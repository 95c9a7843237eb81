"""`cdc adopt` resolves each kind of mismatch with one manual command."""

import asyncio
import json
lazy from collections.abc import Awaitable, Callable
lazy from pathlib import Path

import pytest

from tests.relays.harness import OPERATOR
from tests.relays.to_file import FileRelay, accepted_gap
from walferry_base.lsn import Lsn
lazy from cdc.local import LocalPostgres
lazy from tests.servers.postgres import Source


@pytest.fixture
async def shop(source: Source, tmp_path: Path) -> FileRelay:
    """A relay that has published three events and was stopped gracefully."""
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.run_once()
    return shop


async def wal_end(shop: FileRelay) -> Lsn:
    return Lsn.parse(await shop.source.value("SELECT pg_current_wal_lsn()::text"))


async def adopted(shop: FileRelay, *arguments: str) -> str:
    """Run ``cdc adopt``, and return its report."""
    code, out, err = await shop.cdc("adopt", "--yes", *arguments)
    assert code == 0, err
    assert err == ""
    return out


async def refused(shop: FileRelay, *arguments: str, code: int = OPERATOR) -> str:
    """Assert that ``cdc adopt`` refuses and changes nothing; return its message."""
    position, slot = shop.position(), await shop.source.slot_at_rest()
    got, out, err = await shop.cdc("adopt", "--yes", *arguments)
    assert (got, out) == (code, ""), err
    assert len(err.splitlines()) == 1
    assert shop.position() == position
    assert await shop.source.slot_row() == slot
    return err


async def carries(shop: FileRelay, *ids: str) -> None:
    """Assert that the relay resumes, publishes these events, and stops cleanly."""
    async with shop.process() as relay:
        await relay.streaming()
        await shop.has(*ids, await shop.source.insert_event(key="fresh"))
        assert await relay.stop() == 0
    assert len(shop.ids()) == len(set(shop.ids()))


async def test_advanced_slot_resumes_at_its_position(shop: FileRelay) -> None:
    """Only the LSN from the error message is accepted."""
    stored = shop.position()
    skipped = await shop.source.insert_event(key="skipped")
    await shop.source.advance_slot()
    behind = await shop.source.insert_event(key="behind")
    gap = accepted_gap(await shop.refuses())
    assert f"cdc adopt --accept-gap {gap}" in await refused(
        shop, "--accept-gap", str(stored.end_lsn)
    )

    out = await adopted(shop, "--accept-gap", gap)

    assert f"slot {shop.source.slot} resumes at {gap}" in out
    assert f"after {stored.end_lsn} and before {gap} are skipped" in out
    now = shop.position()
    assert (now.end_lsn, now.epoch) == (Lsn.parse(gap), 0)
    assert now.term == stored.term + 1
    await carries(shop, behind)
    assert skipped not in shop.ids()


async def test_dropped_slot_is_recreated(shop: FileRelay) -> None:
    """Streaming resumes with the next commit."""
    stored = shop.position()
    await shop.source.drop_slot()
    given_up = await shop.source.insert_event(key="given up")
    gap = accepted_gap(await shop.refuses("slot_lost"))
    assert gap == str(stored.end_lsn)
    wrong = str(Lsn(stored.end_lsn + 8))
    assert f"cdc adopt --accept-gap {gap}" in await refused(shop, "--accept-gap", wrong)
    assert await shop.source.slot_row() is None

    out = await adopted(shop, "--accept-gap", gap)

    begins = await shop.slot_at()
    assert f"new slot {shop.source.slot} created at {begins}" in out
    row = await shop.source.slot_row()
    assert row is not None
    assert row["plugin"] == shop.source.plugin
    if int(shop.source.version) >= 17:
        assert row["failover"]
    await carries(shop)
    assert given_up not in shop.ids()


async def test_lsn_ahead_of_the_slot_skips_earlier_commits(
    shop: FileRelay,
) -> None:
    """It works without a mismatch too, to skip a blocking transaction."""
    given_up = await shop.source.insert_event(key="given up")
    here = await wal_end(shop)
    kept = await shop.source.insert_event(key="kept")

    await adopted(shop, "--accept-gap", str(here))

    assert await shop.slot_at() == here
    await carries(shop, kept)
    assert given_up not in shop.ids()


async def test_lsn_beyond_the_wal_end_is_refused(shop: FileRelay) -> None:
    """The server would accept it, and skip future commits before it."""
    beyond = str(Lsn(await wal_end(shop) + (1 << 30)))
    err = await refused(shop, "--accept-gap", beyond)
    assert f"{beyond} is beyond the end of the WAL" in err


async def test_invalid_lsn_is_refused(shop: FileRelay) -> None:
    err = await refused(shop, "--accept-gap", "yesterday", code=2)
    assert "--accept-gap: " in err
    assert "copy the LSN from the relay's error message" in err


async def test_adopt_is_refused_if_slot_and_position_agree(shop: FileRelay) -> None:
    err = await refused(shop)
    assert f"agree ({shop.position().end_lsn}): nothing to adopt" in err


async def test_adopt_after_a_dropped_slot_requires_accept_gap(shop: FileRelay) -> None:
    """Without the option, it reports the problem and the command to run."""
    await shop.source.drop_slot()
    err = await refused(shop)
    assert f"cdc adopt --accept-gap {shop.position().end_lsn}" in err


async def test_a_relay_without_a_position_has_nothing_to_adopt(
    source: Source, tmp_path: Path
) -> None:
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    for arguments in ([], ["--accept-gap", "0/1"]):
        code, out, err = await shop.cdc("adopt", "--yes", *arguments)
        assert (code, out) == (3, "")
        assert "no position is stored for relay shop: there is nothing to adopt" in err
    assert not shop.sidecar.exists()


async def test_adopt_is_refused_while_the_relay_is_running(shop: FileRelay) -> None:
    """It holds the lock; the command names the process."""
    async with shop.process() as relay:
        await relay.streaming()
        row = await shop.source.slot_row()
        assert row is not None
        before = await wal_end(shop)

        code, out, err = await shop.cdc("adopt", "--yes", "--accept-gap", str(before))

        assert (code, out) == (6, ""), err
        assert (
            f"relay shop is already running: pid {row['active_pid']} (walferry shop"
            in err
        )
        await shop.has(await shop.source.insert_event())
        assert await relay.stop() == 0


@pytest.fixture
async def elsewhere(
    source_of: Callable[..., Awaitable[Source]], shop: FileRelay
) -> FileRelay:
    """The same relay, pointed at another cluster with its own outbox."""
    there = "15" if shop.source.version == "18" else "18"
    plugin = "pgoutput" if there == "18" else shop.source.plugin
    source = await source_of(there, plugin)
    await source.create_outbox()
    return FileRelay(source=source, path=shop.path)


async def test_adopting_another_cluster_starts_a_new_epoch(
    shop: FileRelay, elsewhere: FileRelay
) -> None:
    """Nothing is published before adoption; afterwards positions keep increasing."""
    stored = shop.position()
    before = await elsewhere.source.insert_event(key="before")
    stderr = await elsewhere.refuses()
    assert f"left cluster {stored.identity.system_id} at {stored.end_lsn}" in stderr
    assert "CDC_NAME=..." in stderr
    # LSNs of different clusters are unrelated, so there is no gap to accept.
    err = await refused(elsewhere, "--accept-gap", str(stored.end_lsn))
    assert "  cdc recover\n" in stderr
    assert "cdc recover" in err

    out = await adopted(elsewhere)

    assert (
        f"epoch 0 ended at {stored.end_lsn} on cluster {stored.identity.system_id}"
        in out
    )
    now = elsewhere.position()
    assert f"epoch 1 begins at {now.end_lsn} on cluster {now.identity.system_id}" in out
    assert (now.epoch, now.last_transaction) == (1, None)
    assert now.identity.system_id != stored.identity.system_id
    await carries(elsewhere, before)
    positions = [dict(event["headers"])["cdc.position"] for event in shop.events()]
    assert [position[:4] for position in positions] == ["0000"] * 3 + ["0001"] * 2
    assert positions == sorted(positions)
    # Now the first cluster is the foreign one.
    assert "left cluster" in await shop.refuses()


@pytest.mark.slow
async def test_outage_alarm_outlasts_another_cluster_until_it_is_accepted(
    shop, elsewhere
):
    await shop.source.slot_at_rest()
    await shop.source.execute("SELECT pg_drop_replication_slot(%s)", shop.source.slot)
    await shop.source.execute("TRUNCATE outbox")
    await shop.succeeds("resnapshot", "--yes", CDC_RETENTION__KEEP_S="1h")
    waiting = await elsewhere.source.insert_event()

    await adopted(elsewhere)

    _, out, _ = await elsewhere.cdc("status", "--json")
    problems = json.loads(out)["problems"]
    (remedy,) = [one["remedy"] for one in problems if "was no slot" in one["reason"]]
    assert "accepted" in await elsewhere.follow(remedy)
    assert not elsewhere.position().losses.listed
    await carries(elsewhere, waiting)


async def test_another_cluster_without_the_slot_is_not_adopted(
    elsewhere: FileRelay,
) -> None:
    await elsewhere.source.drop_slot()
    err = await refused(elsewhere, code=3)
    missed = await elsewhere.source.insert_event()

    await elsewhere.follow(err)

    assert (elsewhere.position().epoch, elsewhere.ids()[-1]) == (1, missed)


async def test_unreadable_position_can_be_discarded(
    shop: FileRelay,
) -> None:
    """The printed command works, and event positions keep increasing."""
    text = shop.sidecar.read_text("utf-8")
    shop.sidecar.write_text(text.replace('"version":1', '"version":99'), "utf-8")
    async with shop.process(with_http=False) as relay:
        assert await relay.exited() == OPERATOR
    (line,) = [one for one in relay.log if one.get("event") == "giving_up"]
    assert "version 99 was written by a newer walferry" in line["reason"]
    assert line["remedy"].endswith(": cdc adopt")

    assert "epoch 1 begins at" in await adopted(shop)

    await carries(shop)


async def test_adopt_resets_the_automatic_recovery_count(shop: FileRelay) -> None:
    """The same cause may then be recovered from automatically again."""
    await shop.source.drop_slot()
    out = await adopted(shop, "--accept-gap", str(shop.position().end_lsn))
    assert "new slot" in out
    assert shop.position().recovery.recovered == ()
    await shop.run_once()


@pytest.mark.slow
@pytest.mark.parametrize("major", ["15", "18"])
async def test_accepted_gap_survives_a_server_crash(
    source_of: Callable[..., Awaitable[Source]],
    private_postgres: Callable[..., LocalPostgres],
    tmp_path: Path,
    major: str,
) -> None:
    """The crash moves the slot back; the skipped events are resent and dropped."""
    source = await source_of(major, "pgoutput", server=private_postgres(major))
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    await shop.run_once()
    given = await source.insert_event(key="given up")
    await adopted(shop, "--accept-gap", str(await wal_end(shop)))
    await source.disconnect()
    await asyncio.to_thread(source.server.restart, "immediate")

    async with shop.process(with_http=False) as relay:
        await relay.logged(event="state", state="streaming")
        await shop.has(await source.insert_event(key="after"))
        assert await relay.stop() == 0
    assert given not in shop.ids()
