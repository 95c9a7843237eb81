"""A publication that temporarily omitted rows is detected; additions are allowed.

Rows committed while a table is outside the publication never arrive. The server gives
no notice, and its keepalives advance past them.
"""

import json
lazy from collections.abc import Awaitable, Callable
lazy from pathlib import Path

import pytest

from tests.relays.process import RelayProcess
from tests.relays.to_file import FileRelay, accepted_gap
from tests.waiting import eventually
lazy from tests.servers.postgres import Source

TAKEN_OUT = ["ALTER PUBLICATION walferry DROP TABLE outbox"]
PUT_BACK = ["ALTER PUBLICATION walferry ADD TABLE outbox"]
DROPPED = ["DROP PUBLICATION walferry"]
MADE = ["CREATE PUBLICATION walferry FOR TABLE outbox WITH (publish = 'insert')"]
SILENCED = ["ALTER PUBLICATION walferry SET (publish = 'update')"]
HEARD = ["ALTER PUBLICATION walferry SET (publish = 'insert')"]
FILTERED = ["ALTER PUBLICATION walferry SET TABLE outbox WHERE (aggregateid = 'x')"]
UNFILTERED = ["ALTER PUBLICATION walferry SET TABLE outbox"]
BY_SCHEMA = ["ALTER PUBLICATION walferry ADD TABLES IN SCHEMA public"]
GAPS = {
    "table left and its schema came": (TAKEN_OUT, BY_SCHEMA),
    "table taken out and put back": (TAKEN_OUT, PUT_BACK),
    "publication made again": (DROPPED, MADE),
    "inserts switched off and on": (SILENCED, HEARD),
    "row filter set and removed": (FILTERED, UNFILTERED),
}
INSERT = (
    "INSERT INTO outbox (aggregatetype, aggregateid, type)"
    " VALUES ('order', 'between', 'created')"
)


@pytest.fixture(params=["15", "18"])
async def shop(
    request: pytest.FixtureRequest,
    source_of: Callable[..., Awaitable[Source]],
    tmp_path: Path,
) -> FileRelay:
    """A relay with a complete publication."""
    source = await source_of(request.param, "pgoutput")
    await source.create_outbox()
    return FileRelay(source=source, path=tmp_path / "events")


@pytest.fixture
async def on_18(
    source_of: Callable[..., Awaitable[Source]], tmp_path: Path
) -> FileRelay:
    """Like ``shop``, for tests that do not depend on the server version."""
    source = await source_of("18", "pgoutput")
    await source.create_outbox()
    return FileRelay(source=source, path=tmp_path / "events")


async def execute(source: Source, *statements: str) -> None:
    for statement in statements:
        await source.execute(statement)


async def gap_accepted(shop: FileRelay) -> None:
    """Assert that the relay refuses to start, then accept the gap that it reports."""
    stderr = await shop.refuses()
    assert "changed in the publication, or removed and added again" in stderr
    code, out, err = await shop.cdc(
        "adopt", "--yes", "--accept-gap", accepted_gap(stderr)
    )
    assert code == 0, err
    assert "rows that the publication omitted since " in out


@pytest.mark.parametrize(
    "gap",
    [
        "table taken out and put back",
        "inserts switched off and on",
        "row filter set and removed",
    ],
)
async def test_temporary_removal_from_the_publication_is_detected_at_the_next_start(
    shop: FileRelay, gap: str
) -> None:
    """Nothing is published, not even later rows, until an operator decides."""
    leave, come_back = GAPS[gap]
    await shop.run_once()
    await execute(shop.source, *leave)
    await shop.source.insert_event(key="between")
    await execute(shop.source, *come_back)
    after = await shop.source.insert_event(key="after")

    await gap_accepted(shop)

    async with shop.process() as relay:
        await relay.streaming()
        await shop.has(after)
        assert await relay.stop() == 0


async def test_rows_written_without_the_publication_are_recovered(
    shop: FileRelay,
) -> None:
    """The server cannot decode them, even after the publication is recreated."""
    await shop.run_once()
    await execute(shop.source, *DROPPED)
    between = await shop.source.insert_event(key="between")
    await execute(shop.source, *MADE)
    await gap_accepted(shop)
    async with shop.process(with_http=False) as relay:
        assert await relay.exited() == 3
    (line,) = [one for one in relay.log if one.get("event") == "giving_up"]
    assert line["remedy"].endswith(": cdc recover")
    _code, out, _err = await shop.cdc("check", "--json")
    (found,) = [one for one in json.loads(out) if one["status"] == "failure"]
    assert found["remedy"].endswith(": cdc recover")

    await shop.follow(line["remedy"])

    assert between in shop.ids()
    await shop.run_once()


async def test_check_finds_a_slot_older_than_its_publication(
    shop: FileRelay,
) -> None:
    """The remedy works, even before the relay's first start."""
    await execute(shop.source, *DROPPED, INSERT, *MADE, INSERT)

    code, out, _err = await shop.cdc("check", "--json")

    (found,) = [one for one in json.loads(out) if one["status"] == "failure"]
    assert (code, found["name"]) == (3, "publication.age")
    remedy = found["remedy"].partition("cdc ")[2].split()
    code, _out, err = await shop.cdc(*remedy)
    assert code == 0, err
    assert len(shop.events()) == 2
    assert (await shop.cdc("check"))[0] == 0


async def test_accepting_a_gap_keeps_the_events_in_the_slot(on_18: FileRelay) -> None:
    """Rows that are deleted immediately exist only in the old slot's WAL."""
    shop = on_18
    await shop.run_once()
    await execute(shop.source, *TAKEN_OUT, INSERT, *PUT_BACK)
    deleted = await shop.source.insert_event(key="inserted and deleted again")
    await shop.source.execute("DELETE FROM outbox WHERE id::text = %s", deleted)
    screen = await shop.refuses()

    code, _out, err = await shop.cdc(
        "adopt", "--yes", "--accept-gap", accepted_gap(screen)
    )

    assert code == 0, err
    async with shop.process() as relay:
        await relay.streaming()
        await shop.has(deleted)
        assert await relay.stop() == 0
    code, out, err = await shop.cdc("replay", "--yes", "--unproven")
    assert code == 0, err
    assert out.startswith("1 row published")
    assert [event["key"] for event in shop.events()][-1] == "between"


@pytest.mark.parametrize("gap", [gap for gap in GAPS if GAPS[gap][0] is not DROPPED])
async def test_rows_missed_before_the_first_start_are_recovered(
    shop: FileRelay, gap: str
) -> None:
    """For example, after running the remedy for an incomplete publication."""
    leave, come_back = GAPS[gap]
    await execute(shop.source, *leave, INSERT, *come_back)

    code, out, _err = await shop.cdc("check", "--json")

    (found,) = [one for one in json.loads(out) if one["name"] == "position.agreement"]
    assert (code, found["status"]) == (0, "warning")
    async with shop.process() as relay:
        await relay.streaming()
        told = await relay.logged(event="rows_not_in_stream")
        assert told["reason"] == found["detail"]
        assert await relay.stop() == 0
    assert shop.events() == []
    await shop.follow(told["remedy"])
    assert [event["key"] for event in shop.events()] == ["between"]


async def test_slot_created_after_its_publication_gives_no_missing_rows_warning(
    shop: FileRelay,
) -> None:
    await shop.source.drop_slot()
    await execute(shop.source, INSERT)
    await shop.source.create_slot()

    async with shop.process() as relay:
        await relay.streaming()
        assert await relay.stop() == 0

    assert [one for one in relay.log if one["event"] == "rows_not_in_stream"] == []


@pytest.mark.parametrize("gap", GAPS)
async def test_running_relay_publishes_nothing_after_its_table_left_the_publication(
    shop: FileRelay, gap: str
) -> None:
    """Events from before the gap may still arrive.

    The server may first report the missing publication, which is exit code 3; the next
    start then reports the gap.
    """
    leave, come_back = GAPS[gap]
    async with shop.process(with_http=False, CDC_STATUS_INTERVAL_S="10") as relay:
        await relay.logged(event="state", state="streaming")
        first = await shop.source.insert_event(key="first")
        await shop.has(first)
        before = await shop.source.insert_event(key="before")
        await execute(shop.source, *leave, INSERT, *come_back)
        await shop.source.insert_event(key="after")
        await shop.source.insert_event(key="later")

        code = await relay.exited()

    if leave is not DROPPED:
        assert code == 4
        assert "changed in the publication, or removed and added again" in relay.stderr
    assert code in (3, 4)
    assert shop.ids() in ([first], [first, before])
    # Until an operator decides, every start reports it.
    assert "removed and added again" in await shop.refuses()


async def test_table_removed_and_readded_in_one_transaction_is_detected(
    shop: FileRelay,
) -> None:
    async with shop.process(with_http=False, CDC_STATUS_INTERVAL_S="10") as relay:
        await relay.logged(event="state", state="streaming")
        first = [await shop.source.insert_event(key="first") for _ in range(3)]
        await shop.has(*first)
        connection = await shop.source.open()
        async with connection.transaction():
            await execute(shop.source, *TAKEN_OUT, INSERT, *PUT_BACK)
        await shop.source.insert_event(key="after")

        assert await relay.exited() == 4

    assert shop.ids() == first
    # The report shows the current position, not the initial one, and its command works.
    last_transaction = shop.position().last_transaction
    assert last_transaction is not None
    assert (
        f"transaction {last_transaction.xid}, ends at {last_transaction.end_lsn}"
        in relay.stderr
    )
    code, _out, err = await shop.cdc(
        "adopt", "--yes", "--accept-gap", accepted_gap(relay.stderr)
    )
    assert code == 0, err


async def test_running_relay_detects_a_publication_change_without_later_events(
    shop: FileRelay,
) -> None:
    """The stream shows nothing; the periodic catalog check finds it."""
    async with shop.process(with_http=False, CDC_STATUS_INTERVAL_S="10") as relay:
        await relay.logged(event="state", state="streaming")
        await shop.has(await shop.source.insert_event(key="first"))
        await execute(shop.source, *TAKEN_OUT, INSERT, *PUT_BACK)

        assert await relay.exited() == 4

    assert "removed and added again" in relay.stderr


async def test_rows_committed_outside_the_publication_are_recovered(
    on_18: FileRelay,
) -> None:
    """Follows the remedies: the relay exits, the table is added, a resnapshot runs.

    Other transactions continue meanwhile, and the horizon must not pass the gap.
    """
    async with on_18.process(with_http=False, CDC_STATUS_INTERVAL_S="10") as relay:
        await relay.logged(event="state", state="streaming")
        await on_18.has(await on_18.source.insert_event(key="first"))
        await execute(on_18.source, "CREATE TABLE other (i int)", *TAKEN_OUT)

        async def has_ended() -> bool:
            await execute(on_18.source, INSERT, "INSERT INTO other VALUES (1)")
            return not relay.is_running

        await eventually(has_ended, 20.0, what="the relay ends")
        assert await relay.exited() == 3
    put_back = (await relay.logged(event="giving_up"))["remedy"]
    assert put_back.startswith("ALTER PUBLICATION")
    for option in ("--dry-run", "--yes"):
        code, _out, err = await on_18.cdc("resnapshot", option)
        assert code == 3
        assert put_back in err

    await execute(on_18.source, INSERT, put_back, INSERT)
    assert "removed and added again" in await on_18.refuses()
    code, _out, err = await on_18.cdc("resnapshot", "--yes")
    assert code == 0, err

    rows = await on_18.source.fetch("SELECT id::text FROM outbox")
    assert sorted(on_18.ids()) == sorted(row["id"] for row in rows)
    await on_18.run_once(1)


async def test_unlogged_period_is_reported_as_a_loss_but_a_rewrite_is_not(
    on_18: FileRelay,
) -> None:
    """The server refuses SET UNLOGGED only where the publication lists the table."""
    everything = (
        "CREATE PUBLICATION everything FOR ALL TABLES WITH (publish = 'insert')"
    )
    await execute(on_18.source, everything)
    all_tables = {"CDC_SLOT__PUBLICATION": "everything"}
    await on_18.source.advance_slot()
    await on_18.run_once(1, **all_tables)
    await execute(
        on_18.source,
        *("VACUUM FULL outbox", "CLUSTER outbox USING outbox_pkey", "TRUNCATE outbox"),
        "ALTER TABLE outbox ALTER aggregateid TYPE varchar(99)",
        "ALTER PUBLICATION walferry DROP TABLE outbox",
    )
    await on_18.run_once(1, **all_tables)

    await execute(on_18.source, "ALTER TABLE outbox SET UNLOGGED", INSERT)
    async with on_18.process(with_http=False, **all_tables) as relay:
        assert await relay.exited() == 3
    assert "is unlogged" in relay.stderr
    await execute(on_18.source, "ALTER TABLE outbox SET LOGGED")

    assert "as SET UNLOGGED and SET LOGGED do" in await on_18.refuses(**all_tables)


async def test_printed_remedy_recovers_rows_of_an_unlogged_partition(
    source_of: Callable[..., Awaitable[Source]], tmp_path: Path
) -> None:
    """They are never in the WAL, even after SET LOGGED."""
    source = await source_of("18")
    await source.create_outbox(
        "CREATE TABLE outbox (id uuid DEFAULT gen_random_uuid(), aggregatetype text,"
        " aggregateid text, type text, payload jsonb, headers jsonb,"
        " created_at timestamptz DEFAULT now()) PARTITION BY RANGE (created_at)"
    )
    await source.execute("CREATE UNLOGGED TABLE young PARTITION OF outbox DEFAULT")
    missed = await source.insert_event()
    shop = FileRelay(source=source, path=tmp_path / "events")
    async with shop.process(with_http=False) as relay:
        assert await relay.exited() == 3
    line = next(one for one in relay.log if one.get("event") == "giving_up")
    alter, replay, _ = line["remedy"].split("; ")
    _, _, replay = replay.replace("TIME", "2026-01-01").partition(": cdc ")

    await source.execute(alter)
    async with shop.process() as relay:
        await relay.streaming()
        await shop.has(await source.insert_event())
        assert missed not in shop.ids()
        assert await relay.stop() == 0
    code, _, err = await shop.cdc(*replay.split())
    assert code == 0, err
    assert missed in shop.ids()


@pytest.mark.slow
@pytest.mark.parametrize(
    "gap", ["table taken out and put back", "publication made again"]
)
async def test_start_while_the_table_is_unpublished_does_not_hide_the_loss(
    shop: FileRelay, gap: str
) -> None:
    """Every attempt is refused, and none stores the broken state as the baseline."""
    leave, come_back = GAPS[gap]
    await shop.run_once()
    await execute(shop.source, *leave)
    for _ in range(2):
        async with shop.process(with_http=False) as relay:
            assert await relay.exited() == 3
    await execute(shop.source, INSERT, *come_back)

    assert "removed and added again" in await shop.refuses()


HARMLESS = {
    "another table is published": [
        "CREATE TABLE other (i int PRIMARY KEY)",
        "ALTER PUBLICATION walferry ADD TABLE other",
        "INSERT INTO other VALUES (1)",
    ],
    "another table is taken out": [
        "CREATE TABLE passing (i int PRIMARY KEY)",
        "ALTER PUBLICATION walferry ADD TABLE passing",
        "DROP TABLE passing",
    ],
    "the outbox is analysed and vacuumed": [
        "ANALYZE outbox",
        "VACUUM FREEZE outbox",
        "VACUUM FULL outbox",
    ],
    "the outbox gets a column": ["ALTER TABLE outbox ADD COLUMN tenant text"],
    "the outbox gets an index and a right": [
        "CREATE INDEX ON outbox (created_at)",
        "GRANT SELECT ON outbox TO PUBLIC",
    ],
    "the catalog is vacuumed": [
        "VACUUM FREEZE pg_publication",
        "VACUUM FULL pg_publication",
        "VACUUM FULL pg_publication_rel",
    ],
    "another publication comes and goes": [
        "CREATE PUBLICATION other_one FOR TABLE outbox",
        "DROP PUBLICATION other_one",
    ],
}


async def test_harmless_change_raises_no_alarm_while_running(
    shop: FileRelay,
) -> None:
    async with shop.process() as relay:
        await relay.streaming()
        sessions = await relay.metric("walferry_sessions_started_total")
        ids = []
        for statements in HARMLESS.values():
            await execute(shop.source, *statements)
            ids.append(await shop.source.insert_event())
            await shop.has(*ids)
        stored = shop.position()

        def has_sampled() -> bool:
            return shop.position().coverage.samples[-1].lsn > stored.end_lsn

        async def looked_again() -> bool:
            await shop.source.insert_event()
            return has_sampled()

        await eventually(looked_again, 20.0, what="the catalog was looked at since")
        assert await relay.metric("walferry_sessions_started_total") == sessions
        assert await relay.stop() == 0
    assert len(shop.ids()) == len(set(shop.ids()))


async def test_publishing_a_table_through_its_schema_instead_raises_no_alarm(
    on_18: FileRelay,
) -> None:
    """The relay saw both entries at once, so the table was never outside."""
    async with on_18.process() as relay:
        await relay.streaming()
        await on_18.has(await on_18.source.insert_event())
        await execute(on_18.source, *BY_SCHEMA)

        async def is_seen() -> bool:
            await on_18.source.insert_event()
            return "schema public" in on_18.position().identity.fingerprint

        await eventually(is_seen, 20.0, what="the schema is seen")
        await execute(on_18.source, *TAKEN_OUT)
        await on_18.has(await on_18.source.insert_event())
        assert await relay.stop() == 0
    await on_18.run_once(1)


async def test_relay_may_switch_to_an_older_complete_publication(
    on_18: FileRelay,
) -> None:
    """One that is newer than the relay's position may lack rows."""
    older = "CREATE PUBLICATION older FOR ALL TABLES WITH (publish = 'insert')"
    await execute(on_18.source, older)
    made_at = int(await on_18.source.value("SELECT pg_current_xact_id()::text::int8"))
    async with on_18.process() as relay:
        await relay.streaming()

        async def has_passed() -> bool:
            await on_18.source.insert_event()
            return (
                on_18.sidecar.exists()
                and (on_18.position().coverage.horizon or 0) > made_at
            )

        await eventually(has_passed, 20.0, what="the horizon has passed it")
        assert await relay.stop() == 0
    missed = await on_18.source.insert_event()
    await execute(on_18.source, older.replace("older", "younger"))

    await on_18.refuses(CDC_SLOT__PUBLICATION="younger")
    await on_18.run_once(1, CDC_SLOT__PUBLICATION="older")

    assert missed in on_18.ids()


async def test_harmless_change_raises_no_alarm_at_the_next_start(
    shop: FileRelay,
) -> None:
    await shop.run_once()
    for statements in HARMLESS.values():
        await execute(shop.source, *statements)
    missed = await shop.source.insert_event()
    async with shop.process() as relay:
        await relay.streaming()
        await shop.has(missed)
        assert await relay.stop() == 0


async def test_second_outbox_table_raises_no_alarm(shop: FileRelay) -> None:
    """`cdc init` creates it, and the relay publishes it from the next start on."""
    first = await shop.run_once()
    both = {"CDC_OUTBOX__TABLES": "public.outbox,public.returns"}
    table = "CREATE TABLE returns (LIKE outbox INCLUDING ALL)"
    await execute(shop.source, table)

    code, _out, err = await shop.cdc("init", "--yes", **both)

    assert code == 0, err
    async with RelayProcess(shop.settings(**both)) as relay:
        await relay.streaming()
        await execute(shop.source, INSERT.replace("outbox", "returns"))
        await shop.has(await shop.source.insert_event())
        assert await relay.stop() == 0
    assert [event["key"] for event in shop.events()] == ["1"] * 3 + ["between", "1"]
    assert shop.ids()[:3] == first
    # The relay runs without intervention, with both tables or with one.
    await shop.run_once(1, **both)
    await shop.run_once(1)
