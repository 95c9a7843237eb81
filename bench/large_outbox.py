"""Whether routine jobs slow down as the outbox grows, and what its age index costs.

A slot relay and a polling relay publish the same table, which grows from the first size
to the second, so that each row is written only once.
"""

import asyncio
import re
import time
from collections import defaultdict
from dataclasses import dataclass
from statistics import median
from typing import Final
lazy from collections.abc import Mapping
lazy from pathlib import Path

from bench.events import Events
from bench.figures import paired_ratio, spread
from bench.process import Child, fresh_folder
from bench.source import Source
from bench.table import Table, around, number
from bench.walferry import cdc
lazy from bench.broker import Ends
lazy from bench.session import Session

_RECENT: Final = Events(count=100)
_RESNAPSHOT: Final = "resnapshot of 100 rows"
_MAX_GROWTH: Final = 1.5
_MAX_RUNS: Final = 3
_DAYS_PER_LOAD: Final = 3
_PAYLOAD_BYTES: Final = 210
_SETTLE_S: Final = 3.0
"""The position needs two status intervals to show that a row is published."""

_POLL_S: Final = 0.01
_DEADLINE_S: Final = 1800.0
_OTHER_SESSIONS: Final = """
SELECT count(*) FROM pg_stat_activity
 WHERE datname = current_database() AND pid <> pg_backend_pid()"""
_BLOCKS_READ: Final = """
SELECT heap_blks_read + heap_blks_hit + idx_blks_read + idx_blks_hit
  FROM pg_statio_user_tables WHERE relname = 'outbox'"""
_BLOCKS: Final = "SELECT pg_relation_size('public.outbox') / 8192"
_LOAD: Final = """
DO $$ BEGIN FOR t IN 0..{0} - 1 LOOP
    INSERT INTO public.outbox (aggregatetype, aggregateid, type, payload, created_at)
    SELECT 'old', t, 'OrderPlaced', to_jsonb(repeat('x', {3})),
           now() - interval '{1} days' + interval '{2} days' * t / {0}
      FROM generate_series(1, 10);
    COMMIT;
END LOOP; END $$"""


@dataclass(frozen=True, slots=True)
class Cost:
    """A job's duration, and the blocks that it read as a multiple of the table's."""

    seconds: float
    scans: float


async def large_outbox(session: Session) -> None:
    """Measure with 300,000 and 3 million rows by default."""
    small = Events.about(session.options.events * 3 // 5, 10).count
    sizes, broker = (small, 10 * small), session.broker
    runs = min(session.options.runs, _MAX_RUNS)
    costs = defaultdict[str, list[Cost]](list)
    async with (
        asyncio.timeout(_DEADLINE_S),
        Source("18", broker.address) as source,
        broker.topics(["large_slot.old", *_RECENT.topics("large_slot")]) as of_slot,
        broker.topics(
            ["large_polling.old", *_RECENT.topics("large_polling")]
        ) as of_polling,
    ):
        await _insert_cost(session, source)
        slot = Relay("slot", source, broker.address, of_slot)
        relays = slot, Relay("polling", source, broker.address, of_polling)
        for relay in relays:
            await relay.command("init", "--yes")
        for rows, days_ago in (small, 2 * _DAYS_PER_LOAD), (9 * small, _DAYS_PER_LOAD):
            session.report.say(f"large outbox: writing and publishing {rows:,} rows")
            await _load(source, rows, days_ago)
            since = (await source.execute("SELECT now()")).isoformat()
            await source.append(_RECENT)
            await asyncio.gather(
                *(relay.publish(rows + _RECENT.count) for relay in relays)
            )
            for relay in relays:
                with fresh_folder() as folder:
                    jobs = await relay.routine_jobs(since, runs, folder / "state")
                for job, cost in jobs.items():
                    costs[f"{job}, {relay.kind}"].append(cost)
            costs[f"{_RESNAPSHOT}, slot"].append(await slot.resnapshot())
    _report(session, sizes, costs, runs)


def _report(
    session: Session, sizes: tuple[int, int], costs: dict[str, list[Cost]], runs: int
) -> None:
    head = (
        "job",
        *(f"s at {rows:,} rows" for rows in sizes),
        "growth",
        *(f"% read at {rows:,}" for rows in sizes),
    )
    with session.report.table(Table(title="A large outbox", head=head)) as table:
        table.notes.append(
            f"Payloads of {_PAYLOAD_BYTES} B, dated over six days and vacuumed. Median"
            f" of {runs}, including process start-up; one run of the resnapshot. % read"
            " is the table and index blocks read, relative to the table's size. The"
            " recent rows have a topic of their own, because audit and resnapshot read"
            " a topic's last minutes, which here hold the whole load."
        )
        for job, (small, large) in costs.items():
            growth = large.seconds / small.seconds
            figures = small.seconds, large.seconds, growth
            table.add(
                job, *map(number, (*figures, 100 * small.scans, 100 * large.scans))
            )
            session.report.keep("large outbox", {job: [small, large]})
            if not job.startswith(_RESNAPSHOT):
                what = f"{job}: time with ten times the rows"
                session.report.target(what, growth, most=_MAX_GROWTH)


async def _load(source: Source, rows: int, days_ago: int) -> None:
    await source.execute(
        _LOAD.format(rows // 10, days_ago, _DAYS_PER_LOAD, _PAYLOAD_BYTES)
    )
    await source.execute("VACUUM ANALYZE public.outbox")


async def _insert_cost(session: Session, source: Source) -> None:
    """Compare single-row transactions with and without the index; leave it in place."""
    events = Events.about(session.options.events // 25, 1)
    index = "public.walferry_outbox_created_at"
    create = await source.execute("SELECT pg_get_indexdef(%s::regclass)", index)
    changes = {"without": f"DROP INDEX {index}", "with": create}
    times, wal = defaultdict[str, list[float]](list), {}
    for _ in range(session.options.runs):
        for name, change in changes.items():
            await source.execute(change)
            start, began_at = await source.lsn(), time.perf_counter()
            end = await source.append(events)
            times[name].append((time.perf_counter() - began_at) / events.count * 1e6)
            wal[name] = await source.wal_between(start, end) / events.count
            await source.execute("TRUNCATE public.outbox")
    head = "index on created_at", "us per insert", "WAL bytes per insert"
    with session.report.table(Table(title="The cost of the index", head=head)) as table:
        for name in changes:
            table.add(name, around(spread(times[name])), number(wal[name]))
        table.notes.append(
            "One 1 KB event per transaction, in a loop on the server, without fsync."
            f" Ratio of times: {around(paired_ratio(times['with'], times['without']))}."
        )


class Relay:
    """Runs and measures the commands of one relay."""

    def __init__(
        self,
        kind: str,
        source: Source,
        broker: str,
        topics: Ends,
        name: str = "",
        settings: Mapping[str, str] = frozendict(),
    ) -> None:
        self.kind = kind
        self.name = name or f"large_{kind}"
        self._source = source
        self._topics = topics
        self._settings = {
            "CDC_POSTGRES__DSN": source.dsn,
            "CDC_SOURCE": kind,
            "CDC_SNAPSHOT": "never",
            "CDC_NAME": self.name,
            "CDC_SLOT__NAME": self.name,
            "CDC_KAFKA__BOOTSTRAP_SERVERS": broker,
            "CDC_OUTBOX__TOPIC": f"{self.name}.{{aggregatetype}}",
            "CDC_RETENTION__KEEP_S": "7d",
            "CDC_STATUS_INTERVAL_S": "1",
            **settings,
        }

    async def publish(self, rows: int) -> float:
        """Run the relay until it has published so many rows, and stored that fact.

        Returns the seconds until the rows had arrived.
        """
        expected, began = await self._topics.total() + rows, time.perf_counter()
        with fresh_folder() as folder:
            child = Child(cdc(["run"], self._settings), folder)
            try:
                while await self._topics.total() < expected:
                    if not child.is_running:
                        raise RuntimeError(f"the relay ended: {child.last_words()}")
                    await asyncio.sleep(10 * _POLL_S)
                seconds = time.perf_counter() - began
                await asyncio.sleep(_SETTLE_S)
            finally:
                await asyncio.to_thread(child.stop)
        return seconds

    async def routine_jobs(self, since: str, runs: int, state: Path) -> dict[str, Cost]:
        """Return the median cost of each job."""
        rows, incremental = _RECENT.count, ["audit", "--state", str(state)]
        await self.command(*incremental, "--since", since)
        jobs = {
            "prune with nothing to delete": (["prune", "--yes"], {"deleted": 0}),
            "check": (["check"], {}),
            "audit of 100 recent rows": (
                ["audit", "--since", since],
                {"verified": rows},
            ),
            "incremental audit without new rows": (incremental, {"verified": 0}),
            "replay of 100 recent rows": (
                ["replay", "--since", since, "--yes"],
                {"published": rows},
            ),
        }
        medians = {}
        for job, (words, expected) in jobs.items():
            costs = [await self._measure(words, expected) for _ in range(runs)]
            medians[job] = Cost(
                median(one.seconds for one in costs), median(one.scans for one in costs)
            )
        return medians

    async def resnapshot(self) -> Cost:
        """Lose the slot, and measure the recovery of the rows written after that."""
        await self._source.drop(self.name)
        await self._source.append(_RECENT)
        return await self._measure(
            ["resnapshot", "--yes"], {"published": _RECENT.count}
        )

    async def command(self, *words: str, expected: int = 0) -> str:
        """Run a command that must exit with ``expected``; return its output."""
        with fresh_folder() as folder:
            child = Child(cdc(list(words), self._settings), folder, "out")
            try:
                while child.is_running:  # noqa: ASYNC110 - another process
                    await asyncio.sleep(_POLL_S)
            finally:
                code = await asyncio.to_thread(child.stop)
            if code != expected:
                raise RuntimeError(f"cdc {words[0]} failed: {child.last_words()}")
            return (folder / "out").read_text("utf-8")

    async def _measure(self, words: list[str], expected: dict[str, int]) -> Cost:
        before, began_at = await self._blocks_read(), time.perf_counter()
        output = await self.command(*words, "--json")
        seconds = time.perf_counter() - began_at
        for name, count in expected.items():
            if not re.search(rf'"{name}": ?{count}\b', output):
                raise RuntimeError(f"cdc {words[0]}: {name} is not {count}: {output}")
        blocks = await self._blocks_read() - before
        return Cost(seconds, blocks / await self._source.execute(_BLOCKS))

    async def _blocks_read(self) -> int:
        # A backend reports its statistics when it exits, at the latest.
        while await self._source.execute(_OTHER_SESSIONS):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        await self._source.execute("SELECT pg_stat_force_next_flush()")
        return int(await self._source.execute(_BLOCKS_READ))
