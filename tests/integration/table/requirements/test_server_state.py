"""How the server's settings, limits and reachability affect a run."""

import asyncio
lazy from collections.abc import Awaitable, Callable

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from cdc.check_result import Status
from cdc.errors import RequirementMissing
from cdc.sources.slot.setup.init import init
from cdc.table.catalog.server_state import read_server_state
from cdc.table.requirements import check as checking
from tests.integration.table.requirements.stage import Stage
from tests.servers.postgres_copies import promote, standby_of
from walferry_base.errors import SlotLost
from walferry_base.lsn import Lsn
from walferry_base.postgres import connect
from walferry_base.postgres.connecting import DEFAULT_TIMEOUTS
lazy from cdc.local import LocalPostgres
lazy from tests.servers.postgres import Source

type MakeSource = Callable[..., Awaitable[Source]]
type MakePostgres = Callable[..., LocalPostgres]
type MakeRole = Callable[..., Awaitable[str]]

pytestmark = pytest.mark.postgres

UNTIL_RESTART = "; then restart"


async def test_wal_level_replica_is_rejected_before_any_change(
    private_postgres: MakePostgres, source_of: MakeSource
) -> None:
    server = await asyncio.to_thread(
        private_postgres, "18", settings={"wal_level": "replica"}
    )
    source = await source_of("18", "pgoutput", server=server)
    stage = Stage(source)

    found = await stage.finding("postgres.wal_level")
    assert found.status is Status.FAILURE
    with pytest.raises(RequirementMissing, match="wal_level is replica"):
        await stage.facts()
    with pytest.raises(RequirementMissing, match="wal_level is replica"):
        await init(stage.target, stage.wanted())
    assert await source.value("SELECT to_regclass('public.outbox')") is None

    await stage.run(found.remedy.partition(UNTIL_RESTART)[0])
    await source.disconnect()
    await asyncio.to_thread(server.restart)
    await init(stage.target, stage.wanted())
    assert await stage.unmet() == []


async def test_exhausted_slots_and_walsenders_are_reported_with_a_remedy(
    private_postgres: MakePostgres, source_of: MakeSource
) -> None:
    server = await asyncio.to_thread(
        private_postgres,
        "18",
        settings={"max_replication_slots": "1", "max_wal_senders": "1"},
    )
    source = await source_of("18", "pgoutput", server=server)
    await source.create_outbox()
    stage = Stage(source)
    other = stage.wanted(slot="another")

    assert "postgres.max_replication_slots" in await stage.unmet(other)
    with pytest.raises(RequirementMissing, match="no replication slot is free") as full:
        await init(stage.target, other)
    assert "max_replication_slots = 11" in full.value.hint
    loads = await stage.finding("plugin.loads", other)
    assert loads.status is Status.WARNING
    assert "could not check" in loads.detail

    user = await stage.stream()
    try:
        found = await stage.finding("postgres.replication")
        assert "max_wal_senders = 11" in found.remedy
        assert "postgres.max_wal_senders" in await stage.unmet(other)
        assert "postgres.max_wal_senders" not in await stage.unmet()
    finally:
        await user.close()


async def test_prepared_transactions_and_risky_settings_are_reported(
    private_postgres: MakePostgres, source_of: MakeSource
) -> None:
    server = await asyncio.to_thread(
        private_postgres,
        "18",
        settings={
            "max_prepared_transactions": "5",
            "wal_sender_timeout": "5s",
            "idle_replication_slot_timeout": "2min",
        },
    )
    source = await source_of("18", "pgoutput", server=server)
    await source.execute("CREATE TABLE t (a int)")
    async with await psycopg.AsyncConnection.connect(source.dsn) as writer:
        await writer.execute("INSERT INTO t VALUES (1)")
        await writer.execute("PREPARE TRANSACTION 'it''s forgotten'")
    stage = Stage(source)

    with pytest.raises(RequirementMissing) as gave_up:
        await init(stage.target, stage.wanted(), slot_timeout_s=0.3)
    assert 'prepared transaction "it\'s forgotten"' in str(gave_up.value)

    await stage.run("ROLLBACK PREPARED 'it''s forgotten'")
    await init(stage.target, stage.wanted())
    hurtful = [
        "postgres.max_slot_wal_keep_size",
        "postgres.idle_replication_slot_timeout",
        "postgres.wal_sender_timeout",
    ]
    findings = {each.name: each for each in await stage.findings()}
    for name in hurtful:
        assert findings[name].status is Status.WARNING
        await stage.run(findings[name].remedy)
    for name in hurtful:
        assert (await stage.finding(name)).status is Status.OK
    await stage.facts()


async def test_lost_slot_has_its_own_error(
    private_postgres: MakePostgres, source_of: MakeSource, major: str
) -> None:
    """Startup reports what was lost and from which position, and keeps the slot."""
    server = await asyncio.to_thread(
        private_postgres,
        major,
        wal_segment_mb=1,
        settings={
            "max_slot_wal_keep_size": "1MB",
            "min_wal_size": "2MB",
            "max_wal_size": "2MB",
        },
    )
    source = await source_of(major, "pgoutput", server=server)
    await source.create_outbox()
    stage = Stage(source)
    confirmed = await source.value(
        "SELECT confirmed_flush_lsn::text FROM pg_replication_slots"
    )
    await source.execute("CREATE TABLE noise (a text)")
    for _ in range(8):
        await source.execute("INSERT INTO noise VALUES ('x')")
        await source.fetch("SELECT pg_switch_wal()::text")
    await source.execute("CHECKPOINT")

    found = await stage.finding("slot.wal_status")
    assert found.status is Status.FAILURE
    assert str(Lsn.parse(confirmed)) in found.detail  # Postgres 19 pads: 0/00ABCDEF
    with pytest.raises(SlotLost, match="is lost"):
        await stage.facts()
    with pytest.raises(RequirementMissing, match="is lost"):
        await init(stage.target, stage.wanted())
    assert await source.slot_row() is not None


@pytest.mark.parametrize("broken", ["pgoutput, test_decoding", "'pgoutput, wal2json'"])
async def test_disallowed_plugin_is_fixed_by_its_remedy(
    private_postgres: MakePostgres, source_of: MakeSource, broken: str
) -> None:
    """A superuser can read the setting; an ordinary role has to try the plugin."""
    server = await asyncio.to_thread(private_postgres, "15")
    source = await source_of("15", "wal2json", server=server)
    await source.create_outbox()
    stage = Stage(source)
    assert await stage.unmet() == []
    await stage.run(
        f"CREATE ROLE plain LOGIN REPLICATION PASSWORD 'not-a-secret';"
        f"ALTER SYSTEM SET output_plugin_libraries = {broken}; SELECT pg_reload_conf()"
    )

    assert await stage.unmet() == ["plugin.allowed"]
    with pytest.raises(RequirementMissing, match="may not load wal2json") as refused:
        await stage.facts()

    stage.act_as("plain")
    assert await stage.unmet() == ["plugin.allowed"]
    with pytest.raises(RequirementMissing, match="may not load wal2json") as denied:
        await init(stage.target, stage.wanted(slot="another"))
    assert denied.value.hint == (
        "ALTER SYSTEM SET output_plugin_libraries = pgoutput, test_decoding, wal2json;"
        " then, separately: SELECT pg_reload_conf(); (managed Postgres: set"
        " output_plugin_libraries to pgoutput, test_decoding, wal2json in the"
        " provider's parameter settings)"
    )
    assert denied.value.hint.partition(" (managed")[0] == refused.value.hint

    await stage.run(denied.value.hint)
    assert await stage.unmet() == []


async def test_missing_plugin_is_detected_by_trying_it(
    stage: Stage, major: str
) -> None:
    if major == "15":  # has wal2json
        wanted = stage.wanted(plugin="decoderbufs", slot="another")
        name = "plugin.allowed"
    else:
        wanted = stage.wanted(plugin="wal2json", slot="another")
        name = "plugin.loads"

    found = await stage.finding(name, wanted)

    assert found.status is Status.FAILURE


@pytest.mark.parametrize(
    ("encoding", "plugin", "is_refused"),
    [
        ("SQL_ASCII", "pgoutput", True),
        ("SQL_ASCII", "wal2json", True),
        ("LATIN1", "wal2json", True),
        ("EUC_JP", "wal2json", True),
        ("LATIN1", "pgoutput", False),
        ("EUC_JP", "pgoutput", False),
    ],
)
async def test_unconvertible_encoding_is_rejected(
    source_of: MakeSource, encoding: str, plugin: str, *, is_refused: bool
) -> None:
    source = await source_of("15", plugin)
    database = f"{source.database}_e"
    await source.execute(
        f"CREATE DATABASE {database} ENCODING '{encoding}' LOCALE 'C'"
        " TEMPLATE template0"
    )
    stage = Stage(source)
    stage.dsn = source.server.dsn(database)
    try:
        found = await stage.finding("postgres.encoding")
        assert (found.status is Status.FAILURE) == is_refused
        assert encoding in found.detail
        if is_refused:
            with pytest.raises(RequirementMissing, match=encoding):
                await stage.facts()
            with pytest.raises(RequirementMissing, match=encoding):
                await init(stage.target, stage.wanted())
        else:
            await init(stage.target, stage.wanted())
            assert await stage.unmet() == []
            await stage.facts()
            await stage.run(
                f"SELECT pg_drop_replication_slot('{source.slot}')", stage.dsn
            )
    finally:
        await source.execute(f"DROP DATABASE {database}")


@pytest.mark.parametrize("major", ["15", "18"])  # the versions with pg_basebackup
async def test_standby_fails_before_16_and_warns_from_16(
    private_postgres: MakePostgres, source_of: MakeSource, major: str
) -> None:
    """After promotion it passes, and its new timeline is detected immediately."""
    primary = await asyncio.to_thread(private_postgres, major)
    source = await source_of(major, "pgoutput", server=primary)
    await source.create_outbox()
    standby = await asyncio.to_thread(standby_of, primary)
    stage = Stage(source)
    stage.dsn = standby.dsn(source.database)
    try:
        await asyncio.to_thread(standby.start)
        found = await stage.finding("postgres.primary")
        assert int(major) < 16 or "replication lag" in found.detail
        await asyncio.to_thread(promote, standby)
        done = await init(stage.target, stage.wanted())
        async with (
            await connect(stage.target) as connection,
            await connect(stage.target, replication=True) as replication,
        ):
            state = await read_server_state(connection, replication, stage.wanted())
    finally:
        await asyncio.to_thread(standby.close)

    expected = Status.FAILURE if int(major) < 16 else Status.WARNING
    assert found.status is expected
    assert "target_session_attrs=read-write" in found.remedy
    assert done == [f"slot {source.slot} created (pgoutput)"]
    assert state.timeline == 2


async def test_unreachable_server_gives_a_single_failure(stage: Stage) -> None:
    stage.dsn = make_conninfo(stage.source.dsn, port=1)

    findings = await stage.findings()

    assert [each.name for each in findings] == ["postgres.connection"]
    assert findings[0].status is Status.FAILURE
    assert findings[0].remedy
    assert "\n" not in findings[0].detail


async def test_check_times_out_on_unresponsive_server(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Earlier results are kept, and one failure replaces the rest."""
    monkeypatch.setattr(checking, "_LIMIT_S", 1.0)
    monkeypatch.setitem(DEFAULT_TIMEOUTS, "lock_timeout", "0")
    async with await psycopg.AsyncConnection.connect(stage.source.dsn) as holder:
        await holder.execute("LOCK TABLE pg_catalog.pg_publication")

        findings = await stage.findings()

        await holder.rollback()
    assert findings[0].status is Status.OK
    assert findings[-1].name == "postgres.connection"
    assert findings[-1].status is Status.FAILURE
    assert "within 1 s" in findings[-1].detail


async def test_open_transactions_do_not_block_plugin_check(
    stage: Stage,
) -> None:
    async with await psycopg.AsyncConnection.connect(stage.source.dsn) as writer:
        await writer.execute("SELECT pg_current_xact_id()")

        found = await stage.finding("plugin.loads")

        await writer.rollback()
    assert found.status is Status.OK
    assert "open" in found.detail


async def test_check_leaves_nothing_behind(stage: Stage) -> None:
    query = "SELECT slot_name, confirmed_flush_lsn FROM pg_replication_slots"
    before = await stage.source.fetch(f"{query} ORDER BY 1")

    await stage.findings()

    assert await stage.source.fetch(f"{query} ORDER BY 1") == before
