"""``CDC_ALREADY_PUBLISHED`` replaces a poller, as ``moving-from-polling.md`` says."""

import json
import re
import shlex
from contextlib import asynccontextmanager

import pytest

from docs.lists import ROOT
from tests.integration.test_documented_procedures import printed
from tests.relays.to_file import FileRelay
from tests.services.patterns import KafkaRelay
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.slow]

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

        async def is_published():
            return "published" in (await relay.cdc("trace", later))[1]

        await relay.has(later)
        await eventually(is_published, 60)

    assert await old_poller(relay) == ["failure"]
    assert await old_poller(relay, CDC_ALREADY_PUBLISHED="") == []
    last = await source.value(INSERT)
    await relay.succeeds(*commands()[2][1:], "--yes")

    assert relay.ids() == [*wanted, later]
    left = await source.fetch("SELECT event_id FROM events WHERE published_at IS NULL")
    assert {str(row["event_id"]) for row in left} == {later, last}
    assert await source.slot_row() is None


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
