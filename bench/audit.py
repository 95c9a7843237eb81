"""The cost of ``cdc audit`` and ``cdc trace``, at two sizes of table and topic."""

import asyncio
import json
from dataclasses import replace
from typing import Any, Final
lazy from collections.abc import Mapping

from bench.events import Events
from bench.process import Child, fresh_folder
from bench.source import Source
from bench.table import Table, mebibytes, number
from bench.usage import Usage, usage_of
from bench.walferry import cdc
lazy from bench.session import Session

_SMALL_BYTES: Final = 210
_POLL_S: Final = 0.02
_DEADLINE_S: Final = 1800.0
HEAD: Final = (
    "events",
    "relay us CPU per event",
    "audit us CPU per event",
    "audit RSS peak MiB",
    "records read by a trace",
)


async def audit(session: Session) -> None:
    """Measure with 300,000 and 3 million events by default."""
    base = session.options.events * 3 // 5
    with session.report.table(Table(title="Audit and trace", head=HEAD)) as table:
        table.notes.append("One run each. CPU time includes process start-up.")
        realistic = Events.about(base, 5)
        small = replace(realistic.plain(), payload_bytes=_SMALL_BYTES)
        for events in (realistic, small, replace(small, count=small.count * 10)):
            table.add(*await measure(session, events))


async def measure(session: Session, events: Events) -> list[str]:
    """Relay the events, audit them, and trace one from the middle; return a row."""
    name, broker = f"audit_{events.count}_{events.payload_bytes}", session.broker
    async with (
        asyncio.timeout(_DEADLINE_S),
        Source("18", broker.address) as source,
        source.slot(name, "pgoutput"),
        broker.topics(events.topics(name)),
    ):
        settings = {
            "CDC_POSTGRES__DSN": source.dsn,
            "CDC_SLOT__NAME": name,
            "CDC_KAFKA__BOOTSTRAP_SERVERS": broker.address,
            "CDC_OUTBOX__TOPIC": f"{name}.{{aggregatetype}}",
        }
        relay = await _relay(source, settings, await source.fill(events))
        report, used = await _command(["audit"], settings)
        if report["counts"]["verified"] != events.count:
            raise RuntimeError(f"the audit did not verify all: {report['counts']}")
        middle = "SELECT id::text FROM public.outbox OFFSET %s LIMIT 1"
        event_id = await source.execute(middle, events.count // 2)
        trace, _ = await _command(["trace", event_id], settings)
        if not trace["events"][0]["records"]:
            raise RuntimeError("the trace found no record")
    return [
        f"{events.count:,} of {events.payload_bytes} B"
        + ", headers" * events.has_headers,
        number(relay.cpu_s / events.count * 1e6),
        number(used.cpu_s / events.count * 1e6),
        mebibytes(used.rss_peak_bytes),
        f"{trace['searched']['records_read']:,}",
    ]


async def _relay(source: Source, settings: Mapping[str, str], end_lsn: str) -> Usage:
    is_done = (
        "SELECT confirmed_flush_lsn >= %s FROM pg_replication_slots"
        " WHERE slot_name = %s"
    )
    with fresh_folder() as folder:
        child = Child(cdc(["run"], settings), folder)
        try:
            while used := usage_of(child.pid):
                if await source.execute(is_done, end_lsn, settings["CDC_SLOT__NAME"]):
                    return used
                await asyncio.sleep(10 * _POLL_S)
            raise RuntimeError(f"the relay ended: {child.last_words()}")
        finally:
            await asyncio.to_thread(child.stop)


async def _command(words: list[str], settings: Mapping[str, str]) -> tuple[Any, Usage]:
    """Run a command; return its JSON output and the last reading of its usage."""
    with fresh_folder() as folder:
        child, used = Child(cdc([*words, "--json"], settings), folder, "out"), None
        try:
            while child.is_running:
                used = usage_of(child.pid) or used
                await asyncio.sleep(_POLL_S)
        finally:
            code = await asyncio.to_thread(child.stop)
        if code or used is None:
            raise RuntimeError(f"cdc {words[0]} failed: {child.last_words()}")
        return json.loads((folder / "out").read_bytes()), used
