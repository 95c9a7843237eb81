"""Delayed events: how late they are, the cost of waiting, and a burst."""

import asyncio
import itertools
import json
import time
from dataclasses import dataclass
from typing import Final

from aiokafka import AIOKafkaConsumer, TopicPartition

from bench.figures import percentiles
from bench.laps import fresh_lane
from bench.latency import TIMES
from bench.process import Child
from bench.source import Source
from bench.table import Table, milliseconds, number
from bench.usage import grown, usage_of
from bench.walferry import Walferry
from walferry.outbox import create_delayed_table
lazy from bench.broker import Ends
lazy from bench.session import Session

# A probe's payload is the Unix time from which it may be published.
_LIVE_PROBE: Final = """
INSERT INTO outbox (aggregatetype, aggregateid, type, payload)
VALUES ('probe', '1', 'Live', to_jsonb(date_part('epoch', now())))
"""
_DELAYED_PROBE: Final = """
INSERT INTO outbox_delayed (aggregatetype, aggregateid, type, payload, due_at)
SELECT 'probe', '1', 'Due', to_jsonb(date_part('epoch', due_at)), due_at
FROM (SELECT now() + make_interval(secs => %s) AS due_at) AS chosen
"""
_FILL: Final = """
INSERT INTO outbox_delayed (aggregatetype, aggregateid, type, payload, due_at)
SELECT 'bulk', n, 'Due', jsonb_build_object('n', n), now() + interval '1 day'
FROM generate_series(1, %s) AS n
"""
_NEXT_XID: Final = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint"
_DELAYS_S: Final = (0.0, 0.05, 0.15, 0.3, 0.7)
_PAUSES_S: Final = (0.0, 0.11, 0.2, 0.35)
"""Without these, each probe would be scheduled just before the relay's next check."""
_FILL_ROWS: Final = 10_000
_PROBE_DEADLINE_S: Final = 300.0
_BURST_DEADLINE_S: Final = 1800.0
_METHOD: Final = (
    "From an event's due time, or a live event's INSERT, to a Kafka consumer. Probes"
    " are scheduled one at a time, with delays of under a second, so the relay is often"
    " asleep when they fall due."
)


async def delayed(session: Session) -> None:
    """Measure lateness with and without many waiting events, then make all due."""
    broker, count = session.broker, 2 * session.options.events
    table = Table(
        title="Delayed events", head=("what", "probes", *TIMES), notes=[_METHOD]
    )
    async with Source("18", broker.address) as source:
        session.report.version("Postgres 18", source.release)
        await source.execute(create_delayed_table())
        with (
            fresh_lane(source, broker.address, "pgoutput") as lane,
            session.report.table(table),
        ):
            probes = TopicPartition(f"{lane.prefix}.probe", 0)
            async with (
                source.slot(lane.slot, lane.plugin),
                broker.topics([probes.topic], partitions=1),
                broker.topics([f"{lane.prefix}.bulk"]) as bulk,
                AIOKafkaConsumer(bootstrap_servers=broker.address) as consumer,
            ):
                consumer.assign([probes])
                consumer.seek(probes, 0)
                command = Walferry(settings={"CDC_OUTBOX__DELAYED": "true"}).command(
                    lane
                )
                relay = Child(command, lane.folder)
                run = _Run(session, source, consumer, relay, table)
                try:
                    await run.lateness(waiting=0)
                    await run.lateness(waiting=count)
                    await run.idle()
                    await run.burst(bulk, count)
                finally:
                    await asyncio.to_thread(relay.stop)


@dataclass(frozen=True, slots=True)
class _Run:
    session: Session
    source: Source
    consumer: AIOKafkaConsumer
    relay: Child
    table: Table

    async def lateness(self, waiting: int) -> None:
        for done in range(0, waiting, _FILL_ROWS):
            await self.source.execute(_FILL, min(_FILL_ROWS, waiting - done))
        await self._probe(_LIVE_PROBE)  # the relay has caught up
        late_s, delays_s = [], itertools.cycle(_DELAYS_S)
        pauses_s = itertools.cycle(_PAUSES_S)
        until = time.monotonic() + self.session.options.seconds
        while time.monotonic() < until:
            await asyncio.sleep(next(pauses_s))
            late_s.append(await self._probe(_DELAYED_PROBE, next(delays_s)))
        if min(late_s) < 0:
            raise RuntimeError(f"an event was published {-min(late_s):g} s early")
        self._add(f"late, with {waiting:,} others waiting", late_s)

    async def idle(self) -> None:
        seconds = self.session.options.seconds / 2
        xid, before = await self.source.execute(_NEXT_XID), usage_of(self.relay.pid)
        await asyncio.sleep(seconds)
        share = 100 * grown(before, usage_of(self.relay.pid)) / seconds
        self.table.notes.append(f"Idle, the relay used {share:.2f} % of a core.")
        used = await self.source.execute(_NEXT_XID) - xid
        self.session.report.target("delayed: transaction ids while idle", used, most=0)

    async def burst(self, bulk: Ends, count: int) -> None:
        # The events must not fall due until Postgres has decoded the update of their
        # time, which would delay live events too. A rehearsal measures how long it is.
        began = time.time()
        await self.source.execute("UPDATE outbox_delayed SET due_at = due_at + '1s'")
        await self._probe(_LIVE_PROBE)
        due_at = time.time() + 2 * (time.time() - began)
        await self.source.execute(
            "UPDATE outbox_delayed SET due_at = to_timestamp(%s)", due_at
        )
        await asyncio.sleep(due_at - time.time())
        live_s = []
        async with asyncio.timeout(_BURST_DEADLINE_S):
            while not live_s or await bulk.total() < count:
                live_s.append(await self._probe(_LIVE_PROBE))
                await asyncio.sleep(0.1)
        rate = number(count / (time.time() - due_at))
        self.table.notes.append(f"The burst was delivered at {rate} events/s.")
        self._add(f"live, while {count:,} fall due", live_s)
        usage = usage_of(self.relay.pid)
        peak = usage.rss_peak_bytes / 2**20 if usage else None
        self.session.report.target("delayed: peak MiB", peak, most=150)

    async def _probe(self, statement: str, *values: object) -> float:
        """Write one event, and return how late it reaches the consumer."""
        await self.source.execute(statement, *values)
        async with asyncio.timeout(_PROBE_DEADLINE_S):
            record = await self.consumer.getone()
        return time.time() - json.loads(record.value)

    def _add(self, what: str, seconds: list[float]) -> None:
        times, report = percentiles(seconds), self.session.report
        self.table.add(what, f"{times.count:,}", *milliseconds(times))
        report.keep("delayed", {"what": what, "times": times})
        report.target(f"delayed: p99 s {what}", times.p99, most=1)
