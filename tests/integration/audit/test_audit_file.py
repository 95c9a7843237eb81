"""``cdc audit`` finds planted faults, and explains every other absence."""

import asyncio
import json

import pytest

from tests.integration.audit.stage import (
    FINDINGS,
    NOT_FOUND,
    ask,
    counted,
    deliver,
    insert,
    listed,
    passed,
    rewrite,
    run_as_printed,
)
from tests.relays.terminal import Terminal
from tests.relays.to_file import FileRelay
from tests.servers.postgres import OUTBOX
from tests.waiting import eventually

pytestmark = pytest.mark.postgres


async def test_each_injected_fault_is_listed_and_the_printed_replay_restores_events(
    shop,
):
    ids = await insert(shop.source, 8)
    await deliver(shop)
    assert (await ask(shop, "audit"))["result"] == "clean"
    await run_as_printed(shop, f"cdc replay --id {ids[7]} --yes")
    assert (await ask(shop, "audit", "--strict"))["replayed_copies"] == 1
    events = shop.events()
    events[2]["value"] = "{}"
    events[3]["headers"].append(["tenant", "b"])
    rewrite(shop, [events[at] for at in (1, 1, 2, 3, 5, 4, 6, 7)])
    before = shop.path.read_bytes(), shop.sidecar.read_bytes()

    report = await ask(shop, "audit", "--strict", code=FINDINGS)

    kinds = "missing", "duplicated", "different", "different", "out_of_order"
    assert listed(report["findings"]) == set(zip(kinds, ids, strict=False))
    assert report["counts"]["verified"] == 3
    assert (shop.path.read_bytes(), shop.sidecar.read_bytes()) == before
    await run_as_printed(shop, *report["replay"])
    assert shop.ids()[8:] == ids[:1]
    report = await ask(shop, "audit", code=FINDINGS, CDC_PARK_KEY="false")
    assert {one["kind"] for one in report["findings"]} == {"different"}
    assert listed(report["tolerated"]) == {
        ("duplicated", ids[1]),
        ("out_of_order", ids[4]),
    }


async def test_many_missing_events_with_awkward_ids_are_replayed_exactly(
    shop, tmp_path
):
    await shop.source.execute("ALTER TABLE outbox ALTER id TYPE text")
    ids = await insert(shop.source, 120)
    awkward = [" a'b $(x)", "--yes"]
    await shop.source.execute(
        "INSERT INTO outbox (id, aggregatetype, aggregateid, type)"
        " SELECT unnest(%s::text[]), 'order', 'k', 'T'",
        awkward,
    )
    await deliver(shop)
    rewrite(shop, shop.events()[:5])

    report = await ask(
        shop, "audit", "--limit", "2", code=FINDINGS, TMPDIR=str(tmp_path)
    )
    await run_as_printed(shop, *report["replay"])

    assert (len(report["findings"]), report["violations"]) == (2, 117)
    assert sorted(shop.ids()) == sorted(ids + awkward)


async def test_undelivered_and_unchecked_rows_are_counted_and_the_audit_is_incomplete(
    shop,
):
    source = shop.source
    await source.insert_event("not a topic", "skipped")
    await deliver(shop, CDC_ON_REFUSED="skip")
    await source.insert_event("not a topic", "parked")
    discarded = await source.insert_event("not a topic", "discarded")
    updated, pruned, _ = await insert(source, 3)
    async with shop.process(CDC_ON_REFUSED="park") as relay:
        await relay.streaming()
        await relay.shows("walferry_parked_events", 2)
        await run_as_printed(shop, f"cdc parked discard {discarded} --yes")
        await source.execute("UPDATE outbox SET payload = NULL WHERE id = %s", updated)
        await source.execute("DELETE FROM outbox WHERE id = %s", pruned)
        await passed(source, shop.position)
    await source.insert_event()

    report = await ask(shop, "audit")
    async with Terminal("audit", settings=shop.settings()) as terminal:
        assert await terminal.exited(30) == 0

    verdicts = "verified", "skipped", "parked", "discarded", "changed", "pending"
    assert counted(report) == dict.fromkeys(verdicts, 1)
    assert "comparing" in terminal.text
    assert "incomplete; 1 verified, 3 not delivered, 2 not checked" in terminal.text


async def test_rows_from_before_the_relay_and_skewed_clocks_raise_no_alarm(shop):
    source, tables = shop.source, {"CDC_OUTBOX__TABLES": "public.outbox,public.more"}
    await source.execute("CREATE TABLE more (LIKE outbox INCLUDING ALL)")
    await source.execute("ALTER TABLE more ALTER created_at TYPE timestamp")
    add = (
        "INSERT INTO {} (aggregatetype, aggregateid, type, created_at)"
        " VALUES (%s, 'k', 'T', now() + %s::interval)"
    )
    await source.execute(add.format("more"), "old", "0")
    await run_as_printed(shop, "cdc init --yes", **tables)
    await source.execute(add.format("more"), "local", "9 hours")
    await source.execute(add.format("outbox"), "soon", "0.4 seconds")
    await source.execute(add.format("outbox"), "never", "infinity")
    await deliver(shop, **tables)

    assert counted(await ask(shop, "audit", **tables)) == {"unproven": 1, "verified": 3}


@pytest.mark.slow
@pytest.mark.parametrize("tracks_commits", ["off", "on"])
async def test_audit_finds_a_lost_event_beside_an_old_row_that_has_no_timestamp(
    private_postgres, source_of, tmp_path, tracks_commits
):
    """The table has no time column, and its old row predates the relay."""
    settings = {"track_commit_timestamp": tracks_commits}
    server = await asyncio.to_thread(private_postgres, "18", settings=settings)
    shop = FileRelay(source=await source_of(server=server), path=tmp_path / "events")
    source, tables = shop.source, {"CDC_OUTBOX__TABLES": "public.outbox,public.more"}
    await source.execute(
        "CREATE TABLE more (id uuid PRIMARY KEY DEFAULT gen_random_uuid(),"
        " aggregatetype text, aggregateid text, type text, payload jsonb)"
    )
    add = "INSERT INTO more VALUES (DEFAULT, 'order', 'k', 'T') RETURNING id::text"
    await source.value(add)
    await run_as_printed(shop, "cdc init --yes", **tables)
    await deliver(shop, **tables)
    code, out, _ = await shop.cdc("audit", **tables)
    assert (code, out.startswith("Inconclusive: none of the recent")) == (0, True)
    lost = await source.value(add)
    await deliver(shop, **tables)
    rewrite(shop, [])

    report = await ask(shop, "audit", code=FINDINGS, **tables)

    assert counted(report) == {"unproven": 1, "missing": 1}
    trace = await ask(shop, "trace", lost, code=NOT_FOUND, **tables)
    assert trace["events"][0]["state"] == "not_found"


@pytest.mark.slow
async def test_audit_is_inconclusive_if_a_lost_row_has_neither_txid_nor_time(
    private_postgres, source_of, tmp_path
):
    settings = {"track_commit_timestamp": "on"}
    server = await asyncio.to_thread(private_postgres, "18", settings=settings)
    shop = FileRelay(source=await source_of(server=server), path=tmp_path / "events")
    await shop.source.execute(OUTBOX.replace("created_at", "noted"))
    await insert(shop.source, 1)
    await run_as_printed(shop, "cdc init --yes")
    await insert(shop.source, 2)
    await run_as_printed(shop, "cdc init --upgrade --yes")
    await deliver(shop)
    rewrite(shop, shop.events()[:1])

    report = await ask(shop, "audit")

    assert counted(report) == {"unproven": 2, "verified": 1}
    (blind_spot,) = report["blind_spots"]
    assert blind_spot["reason"].startswith("1 row ")


async def test_since_an_event_id_clears_the_blind_spot_of_a_table_without_timestamps(
    source_of, tmp_path
):
    shop = FileRelay(source=await source_of("15"), path=tmp_path / "events")
    await shop.source.execute(OUTBOX.replace("created_at", "noted"))
    await insert(shop.source, 1)
    await run_as_printed(shop, "cdc init --yes")
    await shop.source.execute("UPDATE outbox SET type = type")
    await shop.source.execute("SELECT pg_stat_force_next_flush()")
    (later,) = await insert(shop.source, 1)
    await deliver(shop)
    audit = ("audit", "--state", str(tmp_path / "state"))

    for _ in range(2):
        assert (await ask(shop, *audit))["blind_spots"]
    await ask(shop, *audit, "--since", later)

    assert (await ask(shop, *audit))["blind_spots"] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "default",
    [
        "now() AT TIME ZONE 'Asia/Tokyo'",
        "now() AT TIME ZONE 'UTC' + interval '9 hours'",
        "now() AT TIME ZONE 'America/Los_Angeles'",
    ],
    ids=["east", "east, zone unknown", "west"],
)
async def test_audit_does_not_call_an_updated_row_from_before_the_relay_missing(
    source_of, tmp_path, default
):
    """Its time column holds local time. A later event that is lost is still found."""
    shop = FileRelay(source=await source_of("18"), path=tmp_path / "events")
    await shop.source.execute(OUTBOX)
    await shop.source.execute(
        "ALTER TABLE outbox ALTER created_at TYPE timestamp,"
        f" ALTER created_at SET DEFAULT ({default})"
    )
    await insert(shop.source, 1)
    await run_as_printed(shop, "cdc init --yes")
    await shop.source.execute("UPDATE outbox SET type = type")
    _, lost = await insert(shop.source, 2)
    await deliver(shop)
    rewrite(shop, shop.events()[:1])

    report = await ask(shop, "audit", code=FINDINGS)

    assert listed(report["findings"]) == {("missing", lost)}


async def test_identical_rows_of_two_tables_are_not_counted_as_extra_copies(shop):
    tables = {"CDC_OUTBOX__TABLES": "public.one,public.two"}
    for table in ("one", "two"):
        await shop.source.execute(
            f"CREATE TABLE {table} (id serial PRIMARY KEY, aggregatetype text,"
            " aggregateid text, type text, payload jsonb);"
            f" INSERT INTO {table} VALUES (DEFAULT, 'order', 'k', 'T', '{{}}')"
        )
    await run_as_printed(shop, "cdc init --yes", **tables)
    await deliver(shop, **tables)
    await run_as_printed(shop, "cdc replay --unproven --yes", **tables)

    report = await ask(shop, "audit", **tables)

    assert (counted(report), report["replayed_copies"]) == ({"verified": 2}, 0)


async def test_event_is_verified_even_if_its_record_is_dated_hours_before_its_row(shop):
    await insert(shop.source, 2)
    await deliver(shop)
    first, second = shop.events()
    first["timestamp_ms"] -= 7_200_000
    rewrite(shop, [first, second])

    assert counted(await ask(shop, "audit")) == {"verified": 2}


async def test_incremental_audit_advances_only_without_findings(shop, tmp_path):
    state, metrics = tmp_path / "state", tmp_path / "audit.prom"
    command = "audit", "--state", str(state), "--metrics", str(metrics)
    await insert(shop.source, 5)
    await deliver(shop)
    ids = await insert(shop.source, 2)
    assert counted(await ask(shop, *command)) == {"verified": 5, "pending": 2}
    await deliver(shop)
    rewrite(shop, shop.events()[:-1])

    for _ in range(2):
        report = await ask(shop, *command, code=FINDINGS)
        assert counted(report) == {"verified": 1, "missing": 1}

    assert 'walferry_audit_findings{relay="shop"} 1.0' in metrics.read_text()
    await run_as_printed(shop, *report["replay"])
    assert counted(await ask(shop, *command)) == {"verified": 2}
    assert (await ask(shop, *command))["rows"] == 0
    assert (await ask(shop, "audit", "--since", ids[0]))["rows"] == 2
    assert (await ask(shop, "audit", "--since", "1h"))["rows"] == 7
    stored = json.loads(state.read_text())
    state.write_text(json.dumps(stored | {"history": "another"}))
    assert (await ask(shop, *command))["rows"] == 7
    for damage in (
        {"version": 2},
        {"relay": "other"},
        {"horizon": None},
        {"horizon": float("inf")},
        {"anchor": [1]},
        {"anchor": [1, None]},
    ):
        state.write_text(json.dumps(stored | damage))
        code, _, err = await shop.cdc(*command)
        assert (code, "delete it to audit all rows" in err) == (2, True)


async def test_audit_reports_what_it_cannot_verify(shop):
    async def refusal(*arguments, **settings):
        code, out, err = await shop.cdc("audit", *arguments, **settings)
        assert (code in (2, 3, 4), out) == (True, "")
        return err

    assert "no stored position" in await refusal()
    assert "cannot be read back" in await refusal(CDC_JSONL__PATH="-")
    assert "cannot write" in await refusal("--metrics", f"{shop.path}/no/file")
    await deliver(shop)
    text = shop.sidecar.read_text()
    shop.sidecar.write_text(text.replace(shop.position().identity.system_id, "1"))
    assert "this server belongs to cluster" in await refusal()


CUSTOM_SINK = """
from cdc.sinks import Sink
from cdc.sinks.jsonl.reader import JsonlReadBack

class Forgetful(Sink):
    record_reader = JsonlReadBack("no such file")
    async def publish(self, batch): return self.acknowledged()
    async def acknowledged(self): pass
"""


async def test_idle_custom_sink_that_drops_events_is_caught(shop, tmp_path):
    (tmp_path / "forgetful.py").write_text(CUSTOM_SINK)
    custom = {"CDC_SINK": "forgetful:Forgetful", "PYTHONPATH": str(tmp_path)}
    async with shop.process(**custom) as relay:
        await relay.streaming()
        lost = await shop.source.insert_event()

        # The horizon waits for the next WAL flush: up to 15 s on an idle server.
        report = await eventually(
            lambda: ask(shop, "audit", code=FINDINGS, **custom), 60
        )

    assert listed(report["findings"]) == {("missing", lost)}
