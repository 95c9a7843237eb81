"""The delay of events while one large transaction runs in the same database.

Each job is a scenario of its own, and runs once for each relay. Its size follows
``--events``: the default gives 5 million rows, 100,000 savepoints or a million events.
"""

import asyncio
import time
from dataclasses import dataclass
from functools import partial
from typing import Final

import psycopg
from aiokafka import AIOKafkaConsumer, TopicPartition

from bench.broker import PARTITIONS, Broker, Ends
from bench.events import Events
from bench.headline import both_relays
from bench.laps import fresh_lane
from bench.process import Child
from bench.race import first_reader
from bench.reader import event_number
from bench.source import Source
from bench.table import NOTHING, Table, mebibytes, number
from bench.usage import grown, usage_of
from bench.walferry import Walferry
from bench.writer import INSERT
lazy from bench.contestant import Contestant, Lane
lazy from bench.report import Report
lazy from bench.session import Session

_INTERVAL_S: Final = 0.05
_AFTERWARDS_S: Final = 1.0
_DEADLINE_S: Final = 900.0
_WARM_UP: Final = 2_000
_UNSTREAMED: Final = "walferry, streaming off"
_HEAD: Final = (
    "who",
    "job s",
    "slowest event s",
    "start to its last event s",
    "spilled MiB",
    "walsender CPU s",
    "peak MiB",
)
_FACTS: Final = """
CREATE TABLE facts (id int, body text);
ALTER TABLE facts ALTER body SET STORAGE EXTERNAL
"""
_SPILLED: Final = """
SELECT spill_bytes FROM pg_stat_replication_slots WHERE slot_name = %s
"""


@dataclass(frozen=True, slots=True)
class Job:
    """One transaction.

    Attributes:
        title: completes "Beside a transaction that".
        statements: what it runs.
        events: how many it emits.
        end: COMMIT or ROLLBACK.
        setup: fills its table, before there is a slot.

    """

    title: str
    statements: str
    events: int = 0
    end: str = "COMMIT"
    setup: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """One relay beside one job. Delays are from COMMIT to the broker's log."""

    job_s: float
    slowest_s: float
    last_event_s: float
    spilled_bytes: int
    walsender_cpu_s: float
    peak_bytes: int


def _load(rows: int, size_bytes: int = 200) -> str:
    return (
        f"INSERT INTO facts SELECT n, repeat('x', {size_bytes})"
        f" FROM generate_series(1, {rows}) n;"
    )


def _emit(events: int) -> str:
    return (
        "INSERT INTO outbox (aggregatetype, aggregateid, type, payload)"
        " SELECT 'job', n, 'Imported', jsonb_build_object('filler', repeat('x', 200))"
        f" FROM generate_series(1, {events}) n;"
    )


def _jobs(scale: int) -> dict[str, Job]:
    rows, savepoints, values, events = 10 * scale, scale // 5, scale // 100, 2 * scale
    return {
        "batch-insert": Job(f"inserts {rows:,} rows", _load(rows)),
        "batch-insert-event": Job(
            f"inserts {rows:,} rows and an event", _load(rows) + _emit(1), events=1
        ),
        "batch-update": Job(
            f"updates {rows:,} rows", "UPDATE facts SET id = -id;", setup=_load(rows)
        ),
        "batch-savepoints": Job(
            f"has {savepoints:,} savepoints of 5 rows",
            f"DO $$ BEGIN FOR i IN 1..{savepoints} LOOP BEGIN {_load(5)}"
            " EXCEPTION WHEN unique_violation THEN NULL; END; END LOOP; END $$;",
        ),
        "batch-toast": Job(
            f"inserts {values:,} values of 100 kB", _load(values, 100_000)
        ),
        "batch-rollback": Job(f"rolls back {rows:,} rows", _load(rows), end="ROLLBACK"),
        "batch-events": Job(f"emits {events:,} events", _emit(events), events=events),
    }


async def _batch_job(name: str, session: Session) -> None:
    """Run one job beside each relay in turn."""
    job, report = _jobs(session.options.events)[name], session.report
    table = Table(title=f"Beside a transaction that {job.title}", head=_HEAD)
    results: dict[str, Result] = {}
    with both_relays(session) as relays, report.table(table):
        if job.events > 1:
            relays.insert(1, Walferry(_UNSTREAMED, {"CDC_SLOT__STREAMING": "false"}))
        for relay in relays:
            result = results[relay.name] = await _on_new_server(session, relay, job)
            report.keep(name, {"who": relay.name, "result": result})
            table.add(
                relay.name,
                number(result.job_s),
                number(result.slowest_s),
                number(result.last_event_s) if job.events else NOTHING,
                mebibytes(result.spilled_bytes),
                number(result.walsender_cpu_s),
                mebibytes(result.peak_bytes),
            )
    _judge(report, name, *results.values())


def _judge(report: Report, name: str, ours: Result, *others: Result) -> None:
    if name == "batch-events":
        report.target(f"{name}: peak MiB", ours.peak_bytes / 2**20, most=150)
        slowdown = ours.last_event_s / others[0].last_event_s
        report.target(f"{name}: time over that without streaming", slowdown, most=1)
    # Postgres cannot stream in the middle of a TOAST value, and spills instead.
    if name != "batch-toast":
        report.target(f"{name}: spilled MiB", ours.spilled_bytes / 2**20, most=0)
    if name in ("batch-insert", "batch-insert-event"):
        report.target(f"{name}: slowest event, s", ours.slowest_s, most=1)
        ratio = others[0].slowest_s / ours.slowest_s if others else None
        report.target(f"{name}: Debezium's slowest over ours", ratio, least=20)


async def _on_new_server(session: Session, contestant: Contestant, job: Job) -> Result:
    """Measure a relay. On a shared server, the second would find recycled WAL files."""
    async with Source("18", session.broker.address) as source:
        session.report.version("Postgres 18", source.release)
        await source.execute(f"{_FACTS}; {job.setup}")
        with fresh_lane(source, session.broker.address, "pgoutput") as lane:
            async with source.slot(lane.slot, lane.plugin):
                return await _measure(contestant, source, session.broker, lane, job)


async def _measure(
    contestant: Contestant, source: Source, broker: Broker, lane: Lane, job: Job
) -> Result:
    topic, markers = f"{lane.prefix}.order0", contestant.markers * PARTITIONS
    appended = {"message.timestamp.type": "LogAppendTime"}
    async with (
        broker.topics([topic], configs=appended) as ends,
        broker.topics([f"{lane.prefix}.job"]) as job_ends,
        asyncio.timeout(_DEADLINE_S),
    ):
        relay = Child(contestant.command(lane), lane.folder)
        try:
            await source.append(Events.about(_WARM_UP, 1))
            await source.execute(_emit(_WARM_UP))
            await first_reader(relay, source, lane)
            for warming in (ends, job_ends):
                await warming.reach(_WARM_UP + markers)
            walsender = await first_reader(relay, source, lane)
            before, has_ended = usage_of(walsender), asyncio.Event()
            committed, (job_s, last_event_s) = await asyncio.gather(
                _write(source, has_ended), _run(job, lane.dsn, job_ends, has_ended)
            )
            await ends.reach(_WARM_UP + markers + len(committed))
            usage = usage_of(relay.pid)
            if usage is None:
                raise EOFError(f"{contestant.name} has ended: {relay.last_words()}")
            return Result(
                job_s=job_s,
                slowest_s=await _slowest_s(broker, topic, committed),
                last_event_s=last_event_s,
                spilled_bytes=await source.execute(_SPILLED, lane.slot),
                walsender_cpu_s=grown(before, usage_of(walsender)),
                peak_bytes=usage.rss_peak_bytes,
            )
        finally:
            await asyncio.to_thread(relay.stop)


async def _run(
    job: Job, dsn: str, ends: Ends, has_ended: asyncio.Event
) -> tuple[float, float]:
    """Return the seconds from the job's start to its end, and to its last event."""
    expected = await ends.total() + job.events
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as writer:
        began = time.monotonic()
        try:
            await writer.execute(f"BEGIN; {job.statements} {job.end}".encode())
        finally:
            asyncio.get_running_loop().call_later(_AFTERWARDS_S, has_ended.set)
        job_s = time.monotonic() - began
    await ends.reach(expected)
    return job_s, time.monotonic() - began


async def _write(source: Source, has_ended: asyncio.Event) -> dict[int, float]:
    """Commit events at a steady rate; return their commit times by their numbers."""
    committed: dict[int, float] = {}
    while not has_ended.is_set():
        event = _WARM_UP + len(committed) + 1
        await source.execute(INSERT, event, event)
        committed[event] = time.time()
        await asyncio.sleep(_INTERVAL_S - time.monotonic() % _INTERVAL_S)
    return committed


async def _slowest_s(broker: Broker, topic: str, committed: dict[int, float]) -> float:
    """Read the topic, and return the longest time from a commit to the log."""
    consumer = AIOKafkaConsumer(
        bootstrap_servers=broker.direct_address, auto_offset_reset="earliest"
    )
    consumer.assign([TopicPartition(topic, index) for index in range(PARTITIONS)])
    delays: dict[int, float] = {}
    async with consumer:
        while len(delays) < len(committed):
            record = await consumer.getone()
            if (event := event_number(record.value)) in committed:
                delays.setdefault(event, record.timestamp / 1000 - committed[event])
    return max(delays.values())


BATCH_JOBS: Final = {name: partial(_batch_job, name) for name in _jobs(0)}
