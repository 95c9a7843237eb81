"""``CDC_ALREADY_PUBLISHED`` replaces a poller, as ``moving-from-polling.md`` says."""

import asyncio
import json
import re
import shlex
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from cdc.errors import SettingsError
from cdc.settings.loading import validated
from cdc.table.snapshot.old_poller import refuse_running_poller
from cdc.wiring import relay_of
from docs.lists import ROOT
from tests.integration.recovery.test_recover import kept_rows
from tests.integration.test_documented_procedures import printed
from tests.relays.to_file import FileRelay
from tests.servers.postgres_copies import dump, restore
from tests.services.patterns import KafkaRelay
from tests.waiting import eventually
from walferry_base.postgres import connect

pytestmark = pytest.mark.postgres

PAGE = "moving-from-polling.md"
USAGE = 2
COLUMNS = """event_id bigserial, order_id text DEFAULT '17',
    event_type text DEFAULT 'Placed', payload jsonb DEFAULT '{}',
    created_at timestamptz NOT NULL DEFAULT now(), published_at timestamptz"""
PLAIN = f"CREATE TABLE events ({COLUMNS})"
PARTITIONED = f"""{PLAIN} PARTITION BY RANGE (event_id);
    CREATE TABLE events_1 PARTITION OF events FOR VALUES FROM (0) TO (25);
    CREATE TABLE events_2 PARTITION OF events FOR VALUES FROM (25) TO (MAXVALUE)"""
HISTORY = """INSERT INTO events (created_at, published_at)
    SELECT now() - interval '1 hour', CASE WHEN mod(n, 10) > 0 THEN now() END
      FROM generate_series(1, {}) AS n"""
INSERT = "INSERT INTO events DEFAULT VALUES RETURNING event_id::text"
POLL = "UPDATE events SET published_at = now() WHERE published_at IS NULL"
SOFT_DELETE = "UPDATE events SET event_type = event_type WHERE published_at IS NOT NULL"

both_sources = pytest.mark.parametrize("kind", ["slot", "polling"])


def commands():
    """Return the lines of the page's shell blocks, as lists of words."""
    text = (ROOT / "docs" / PAGE).read_text("utf-8")
    blocks = re.findall(r"```sh\n(.*?)```", text, re.DOTALL)
    return [shlex.split(line) for one in blocks for line in one.strip().splitlines()]


def settings(kind):
    (_, condition), *_ = commands()
    lines = [*printed(PAGE, "").split(), condition]
    own = {"CDC_SOURCE": kind, "CDC_SNAPSHOT": ""}
    return dict(line.split("=", 1) for line in lines) | own


@pytest.fixture
async def source(source_of):
    return await source_of("18", "pgoutput")


@pytest.fixture
def relay(source, tmp_path, kind):
    return FileRelay(source=source, path=tmp_path / "events", overrides=settings(kind))


async def prepare(relay, table=PLAIN, rows=50):
    """Create the poller's table, run ``cdc init``, and return the unsent rows' ids."""
    await relay.source.execute(table)
    await relay.source.execute(HISTORY.format(rows))
    upgrade = ["--upgrade"] * (relay.overrides["CDC_SOURCE"] == "polling")
    said = await relay.succeeds(*commands()[1][1:], "--yes", *upgrade)
    assert f"{rows - rows // 10:,} rows" in said
    return [str(number) for number in range(10, rows + 1, 10)]


@asynccontextmanager
async def running(relay, **changes):
    async with relay.process(**changes) as process:
        await process.streaming(90)
        yield process
        assert await process.stop() == 0


async def old_poller(relay, **changes):
    """Return the status of the check for the old poller."""
    _, out, _ = await relay.cdc("check", "--json", **changes)
    checks = json.loads(out)
    return [one["status"] for one in checks if one["name"] == "outbox.old_poller"]


async def audited(relay):
    _, out, _ = await relay.cdc("audit", "--since", "2h", "--json")
    return {name: rows for name, rows in json.loads(out)["counts"].items() if rows}


@pytest.mark.parametrize(
    "kind", ["slot", pytest.param("polling", marks=pytest.mark.slow)]
)
async def test_only_the_unsent_rows_are_ever_sent(relay, source, kind):
    relay.overrides["CDC_ALREADY_PUBLISHED"] = "published_at >= created_at"  # or NULL
    wanted = await prepare(relay)
    async with running(relay):
        await relay.has(*wanted)
    assert relay.ids() == wanted

    await source.execute(SOFT_DELETE)
    assert await audited(relay) == {"verified": 5, "inherited": 45}
    assert await old_poller(relay) == ["ok"]

    wanted.append(await source.value(INSERT))
    await source.execute(POLL)  # as when going back: the new row was never the poller's
    if kind == "slot":
        await source.drop_slot()
    await relay.succeeds("recover", "--yes", *["--all"] * (kind == "polling"))
    async with running(relay):
        await relay.has(*wanted)
    assert relay.ids() == wanted
    assert await kept_rows(relay) == 0


@pytest.mark.parametrize("kind", ["slot"])
async def test_batch_that_the_poller_commits_during_the_watch_is_noticed(relay, source):
    await source.execute(PLAIN)
    await source.execute(HISTORY.format(50))
    config = relay_of(validated(relay.settings(CDC_SNAPSHOT="outbox")))

    poller, ours = await connect(config.target), await connect(config.target)
    async with poller, ours:

        async def has_begun():
            return await source.fetch(
                "SELECT FROM pg_stat_activity"
                " WHERE pid = %s AND state = 'idle' AND query ~ 'pg_snapshot_xip'",
                ours.info.backend_pid,
            )

        async with poller.transaction():
            await poller.execute(POLL.replace("events", "public.events"))
            await source.execute(INSERT)  # the poller's xid is no longer the newest
            watch = asyncio.create_task(
                refuse_running_poller(ours, config.source, config.mapping)
            )
            await eventually(has_begun)

        with pytest.raises(SettingsError, match="5 rows"):
            await watch


@pytest.mark.slow
@both_sources
@pytest.mark.parametrize("time_type", ["timestamptz", "timestamp"])
async def test_rows_stay_the_pollers_on_another_cluster(
    private_postgres, source_of, tmp_path, kind, time_type
):
    old, new = private_postgres("18"), private_postgres("18")
    source = await source_of("18", server=old)
    relay = FileRelay(source=source, path=tmp_path / "events", overrides=settings(kind))
    table = PLAIN.replace("created_at timestamptz", f"created_at {time_type}")
    await prepare(relay, table)
    await source.execute("INSERT INTO events (published_at) VALUES (now())")
    async with running(relay):

        async def is_proven():
            await source.execute("SELECT pg_logical_emit_message(true, '', '')")
            return relay.position().coverage.horizon

        await relay.has(await source.value(INSERT))
        await eventually(is_proven, 30)
    wanted = [*relay.ids(), await source.value(INSERT)]

    target = await source_of("18", server=new)
    script = await asyncio.to_thread(dump, old, source.dsn)
    await asyncio.to_thread(restore, new, target.dsn, script)
    relay = replace(relay, source=target)
    await target.execute(SOFT_DELETE)
    await relay.succeeds("recover", "--yes")
    async with running(relay):
        wanted.append(await target.value(INSERT))
        await relay.has(*wanted)

    assert set(relay.ids()) == set(wanted)  # without txid, our own rows may repeat
    assert (await audited(relay))["inherited"] == 46
    assert await old_poller(relay) == ["ok"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["slot"])
async def test_pollers_rows_in_a_gap_are_proven_without_being_sent(relay, source):
    wanted = await prepare(relay)
    async with running(relay):
        await relay.has(*wanted)
    await source.drop_slot()
    await source.execute(SOFT_DELETE)
    await relay.succeeds("recover", "--skip-missing", "--accept-losses", "--yes")
    async with running(relay):
        wanted.append(await source.value(INSERT))
        await relay.has(*wanted)

    await relay.succeeds("recover", "--all", "--yes")

    assert relay.ids() == wanted
    assert not any(table.gaps for table in relay.position().coverage.covered)


@pytest.mark.slow
@both_sources
@pytest.mark.parametrize("by", ["command", "script"])
@pytest.mark.parametrize("way", ["afresh", "with_repeats"])
async def test_earlier_init_is_refused_everywhere(relay, source, kind, by, way):
    await source.execute(PLAIN)
    init = "init", "--yes" if by == "command" else "--print"
    script = await relay.succeeds(*init, CDC_ALREADY_PUBLISHED="")
    if by == "script":
        await asyncio.to_thread(restore, source.server, source.dsn, script.encode())
    await source.execute(HISTORY.format(50))
    if way == "with_repeats" and kind == "slot":  # only the slot has this event now
        await source.execute("DELETE FROM events WHERE event_id = 50")

    said = await relay.output("init", "--yes", code=USAGE)
    assert await old_poller(relay) == ["failure"]
    _, remedy = await relay.stops(USAGE)
    assert remedy in said
    assert relay.ids() == []

    if way == "afresh":
        for command in re.findall(r"`cdc ([^`]+)`", remedy):
            await relay.succeeds(*command.split())
        wanted = range(10, 51, 10)
    else:
        relay.overrides |= dict(re.findall(r"(CDC_\w+)=(\w+)", remedy))
        del relay.overrides[re.search(r"remove (\w+)", remedy)[1]]
        wanted = range(1, 51)
    async with running(relay):
        await relay.has("50")
    assert list(map(int, relay.ids())) == list(wanted)


@pytest.mark.slow
@both_sources
async def test_time_without_a_zone_is_refused(relay, source):
    await source.execute(PLAIN)
    await source.execute(
        "INSERT INTO events (created_at) SELECT timestamptz '2026-03-04 00:00+09'"
        " + n * interval '1 hour' FROM generate_series(0, 23) AS n"
    )
    relay.overrides["CDC_ALREADY_PUBLISHED"] = "created_at < '2026-03-04 20:00+09'"
    await relay.succeeds("init", "--yes")

    for condition in (
        "created_at < '2026-03-04 20:00'",
        "created_at < '03/04/2026 20:00+09'",
        "created_at::date < '2026-03-04'",
    ):
        local = {"CDC_ALREADY_PUBLISHED": condition}
        assert "zone" in await relay.output("init", "--yes", code=USAGE, **local)
    assert await old_poller(relay, **local) == ["failure"]
    await relay.stops(USAGE, **local)

    async with running(relay):
        await relay.has("24")
    assert relay.ids() == ["21", "22", "23", "24"]


RETRIED = """
CREATE TABLE events (event_id text, order_id text, event_type text DEFAULT 'Placed',
    payload jsonb DEFAULT '{}', erstellt timestamptz DEFAULT clock_timestamp(),
    attempts int DEFAULT 0, published_at timestamptz)"""


async def retry(source, *ids, key="17"):
    """Insert events of one key, and count an attempt in the row of the first."""
    for one in ids:
        await source.execute("INSERT INTO events VALUES (%s, %s)", one, key)
    await source.execute("UPDATE events SET attempts = 1 WHERE event_id = %s", ids[0])
    await source.execute("SELECT pg_stat_force_next_flush()")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "condition", "answer", "order"),
    [
        ("slot", "published_at IS NOT NULL", "erstellt", "cba"),
        ("polling", "", "erstellt", "cba"),
        ("slot", "", "none", "bac"),
    ],
)
async def test_retried_row_needs_a_time_column(relay, source, condition, answer, order):
    relay.overrides |= {"CDC_ALREADY_PUBLISHED": condition, "CDC_SNAPSHOT": "outbox"}
    await source.execute(RETRIED)
    await retry(source, "c", "b", "a")
    await relay.succeeds("init", "--yes", CDC_RETENTION__AGE_COLUMN=answer)

    said = await relay.output("init", "--yes", code=USAGE)
    code, checked, _ = await relay.cdc("check")
    _, remedy = await relay.stops(USAGE)

    assert code
    assert all(f"CDC_RETENTION__AGE_COLUMN={answer}" in one for one in (said, checked))
    assert remedy in said
    assert relay.ids() == []
    async with running(relay, CDC_RETENTION__AGE_COLUMN=answer):
        await relay.has(*order)
    assert relay.ids() == list(order)


@pytest.mark.slow
@pytest.mark.parametrize("answer", ["erstellt", "none"])
async def test_time_column_of_any_name_is_proposed(project, tmp_path, answer):
    await project.sql(RETRIED.replace("order_id", "aggregate_id"))
    command, name = ("init", "--table", "events", "--yes"), "CDC_RETENTION__AGE_COLUMN"

    assert f"{name}={answer}" in await project.cdc(*command, code=USAGE)

    await project.cdc(*command, **{name: answer})
    assert f'age_column = "{answer}"' in (tmp_path / "cdc.toml").read_text("utf-8")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["slot"])
async def test_no_time_column_is_needed_where_no_key_can_be_reordered(relay, source):
    await source.execute(RETRIED)
    await retry(source, "a")
    await retry(source, "b", key="18")
    await retry(source, "c", "d", key=None)
    await relay.succeeds("init", "--yes")

    await source.execute("TRUNCATE events")
    await retry(source, *[str(await source.value("SELECT uuidv7()")) for _ in "ab"])
    await relay.succeeds("init", "--yes")


@pytest.mark.slow
@both_sources
async def test_cutover_and_the_way_back(relay, source):
    wanted = await prepare(relay, PARTITIONED)
    wanted.append(await source.value(INSERT))

    async with running(relay):
        wanted.append(await source.value(INSERT))
        await relay.has(*wanted)
        assert relay.ids() == wanted
        assert {(one["topic"], one["key"]) for one in relay.events()} == {
            ("orders", "17")
        }
        assert await old_poller(relay) == ["ok"]
        pruned = await relay.succeeds("prune", "--keep", "30m", "--dry-run")
        assert "50 rows" in pruned

        await source.execute(printed(PAGE, "sql"))
        later = await source.value(INSERT)

        async def has_caught_up():
            code, out, _ = await relay.cdc("status")
            return code == 0 and "unacknowledged" not in out

        await relay.has(later)
        await eventually(has_caught_up, 60)

    assert await old_poller(relay) == ["failure"]
    assert await old_poller(relay, CDC_ALREADY_PUBLISHED="") == []
    last = await source.value(INSERT)
    await relay.succeeds(*commands()[2][1:], "--yes")

    assert relay.ids() == [*wanted, later]
    left = await source.fetch("SELECT event_id FROM events WHERE published_at IS NULL")
    assert {str(row["event_id"]) for row in left} == {later, last}
    assert await source.slot_row() is None


@pytest.mark.slow
@both_sources
async def test_kafka_gets_the_unsent_rows(source, kafka, topic, topics, kind):
    overrides = settings(kind) | {"CDC_OUTBOX__TOPIC": f"{topic}.orders"}
    relay = KafkaRelay(
        source=source,
        servers=kafka.bootstrap_servers,
        prefix=topic,
        overrides=overrides,
    )
    name = await topics.create(f"{topic}.orders")
    wanted = await prepare(relay)

    async with running(relay):
        wanted.append(await source.value(INSERT))
        await topics.read(name, len(wanted))

    records = await topics.read_to_end(name)
    assert [dict(one.headers)["id"].decode() for one in records] == wanted


@pytest.mark.slow
@both_sources
async def test_start_beside_a_poller_that_also_cleans_up_is_refused(relay, source):
    await prepare(relay)

    async with relay.process(with_http=False) as process:

        async def has_exited():
            await source.execute(f"{INSERT}; {POLL}")
            await source.execute(
                "DELETE FROM events WHERE event_id < (SELECT max(event_id) FROM events)"
            )
            return not process.is_running

        await eventually(has_exited, 60)
        assert await process.exited() == USAGE

    assert relay.ids() == []
    assert await source.slot_row() is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "condition"),
    [
        ("slot", "published_at IS NOT NULL"),
        ("polling", "published_at IS NOT NULL"),
        ("polling", ""),
    ],
)
async def test_killed_first_start_repeats_nothing(relay, source, condition):
    wanted = await prepare(relay)
    await source.execute("INSERT INTO events SELECT generate_series(51, 60000)")
    await source.execute("SELECT setval('events_event_id_seq', 60000)")
    wanted += map(str, range(51, 60_001))
    if not condition:
        await source.execute("DELETE FROM events WHERE published_at IS NOT NULL")
        relay.overrides |= {"CDC_ALREADY_PUBLISHED": "", "CDC_SNAPSHOT": "outbox"}

    async with relay.process() as process:

        def has_begun():
            return relay.path.exists() and relay.path.stat().st_size

        await eventually(lambda: has_begun() or not process.is_running, 60)
        assert process.is_running, process.stderr
        await process.kill()
    assert len(relay.ids()) < len(wanted)
    if relay.overrides["CDC_SOURCE"] == "slot":
        without = {"CDC_ALREADY_PUBLISHED": "", "CDC_SNAPSHOT": "outbox"}
        _, remedy = await relay.stops(USAGE, **without)
        relay.overrides |= dict([shlex.split(remedy)[-1].split("=", 1)])

    async with running(relay):
        wanted.append(await source.value(INSERT))
        await relay.has(wanted[-1])

    assert relay.ids() == wanted


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["polling"])
async def test_new_relay_sends_new_rows_that_equal_an_earlier_ones(relay, source):
    wanted = await prepare(relay)
    async with running(relay):
        await relay.has(*wanted)
    await relay.succeeds("destroy", "--force", "--yes")
    await source.execute("TRUNCATE events RESTART IDENTITY")
    await source.execute(HISTORY.format(50))
    await relay.succeeds("init", "--yes")

    async with running(relay):
        later = await source.value(INSERT)
        await relay.has(later)

    assert relay.ids() == [*wanted, *wanted, later]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["slot"])
async def test_bad_condition_changes_nothing(relay, source):
    await source.execute(PLAIN)
    await source.execute(HISTORY.format(50))
    causes = {
        "publishd_at IS NOT NULL": "publishd_at",
        "event_id": "boolean",
        "false) OR (true": "syntax",
        "true; COMMIT; DELETE FROM public.events; SELECT 1": "multiple commands",
        "nextval('public.events_event_id_seq') < 0": "read-only",
        "1 / (event_id - 30) > 0": "division by zero",
        "published_at IS NULL": "defaults",
    }
    for condition, cause in causes.items():
        said = await relay.output(
            "init", "--yes", "--upgrade", code=USAGE, CDC_ALREADY_PUBLISHED=condition
        )
        assert cause in said
    await relay.output("init", "--yes", code=USAGE, CDC_SNAPSHOT="never")

    rows = await source.fetch("SELECT * FROM events")
    assert (len(rows), "txid" in rows[0]) == (50, False)
    assert not await source.fetch("SELECT FROM pg_publication")

    addition = said[said.rindex("AND ") :].splitlines()[0]
    insisting = f"published_at IS NULL {addition} -- 100% {{sure}}"
    await relay.succeeds("init", "--yes", CDC_ALREADY_PUBLISHED=insisting)
    assert await old_poller(relay, CDC_ALREADY_PUBLISHED="nonsense") == ["failure"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["slot"])
async def test_audit_and_recovery_tell_the_pollers_rows_from_ours(relay, source):
    wanted = await prepare(relay)
    async with running(relay):
        wanted.append(await source.value(INSERT))
        await relay.has(*wanted)

    whole = relay.path.read_bytes()
    relay.path.write_bytes(whole.replace(b'"20"', b'"99"'))
    _, out, _ = await relay.cdc("audit", "--since", "2h", "--json")
    counts = json.loads(out)["counts"]
    assert (counts["missing"], counts["inherited"]) == (1, 45)
    relay.path.write_bytes(whole)

    await source.drop_slot()
    _, out, _ = await relay.cdc("recover", "--all", "--dry-run")
    assert "45 selected rows" in out

    await source.execute("ALTER TABLE events DROP published_at")
    wanted.append(await source.value(INSERT))
    await relay.succeeds("recover", "--yes")
    await relay.succeeds("init", "--yes")
    assert relay.ids() == wanted
    assert await old_poller(relay) == ["warning"]
