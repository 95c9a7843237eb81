"""The first start after a poller, on a small and a large table."""

import time
from typing import Final

from bench.events import Events
from bench.large_outbox import Relay
from bench.source import Source
from bench.table import Table, number
lazy from bench.session import Session

_UNSENT: Final = 300
_HEAD: Final = "source", "rows", "cdc init s", "first start s"
_NOTE: Final = (
    f"100-byte events, of which the poller has left {_UNSENT}. The start lasts until"
    " Kafka has those, and includes five seconds of watching for a running poller."
)


async def cutover(session: Session) -> None:
    """Measure with 20,000 and 2,000,000 rows by default."""
    report, events = session.report, session.options.events
    with report.table(Table(title="Cutover", head=_HEAD, notes=[_NOTE])) as table:
        for rows in events // 25, events * 4:
            for kind, seconds in (await _measure(session, rows)).items():
                table.add(kind, f"{rows:,}", *map(number, seconds))
                report.keep("cutover", {"source": kind, "rows": rows, "s": seconds})


async def _measure(session: Session, rows: int) -> dict[str, tuple[float, float]]:
    broker, found = session.broker, {}
    events = Events(count=rows, in_transaction=rows, payload_bytes=100)
    step = max(rows // _UNSENT, 1)
    async with Source("18", broker.address) as source:
        await source.drop("walferry")
        await source.append(events)
        await source.execute("VACUUM ANALYZE public.outbox")
        first = await source.execute("SELECT min(seq) FROM public.outbox")
        condition = f"seq < {first + rows} AND mod(seq - {first}, {step}) > 0"
        settings = {"CDC_SNAPSHOT": "outbox", "CDC_ALREADY_PUBLISHED": condition}
        for kind in ("slot", "polling"):
            name = f"cutover_{kind}_{rows}"
            async with broker.topics(events.topics(name)) as topics:
                relay = Relay(kind, source, broker.address, topics, name, settings)
                began = time.perf_counter()
                await relay.command("init", "--yes")
                init_s = time.perf_counter() - began
                found[kind] = init_s, await relay.publish(-(-rows // step))
    return found
