"""HTTP behind nginx's rate limiter: how much of the allowed rate a backlog gets."""

import asyncio
import time
from typing import Final
lazy from collections.abc import Callable

from bench.events import Events
from bench.laps import fresh_lane
from bench.process import Child, fresh_folder
from bench.race import RaceFailed
from bench.source import Source
from bench.table import Table
from bench.to_http import receiving
from bench.walferry import cdc
from tests.servers.web_servers import nginx
lazy from bench.session import Session

_LIMIT_PER_S: Final = 10
_LEAST_PER_S: Final = 5
_START_DEADLINE_S: Final = 60.0


async def rate_limit(session: Session) -> None:
    """Measure the rate with each status that a limiter uses."""
    report, count = session.report, int(session.options.seconds) * _LIMIT_PER_S
    title = f"HTTP behind nginx with a limit of {_LIMIT_PER_S} requests/s"
    with report.table(Table(title=title, head=("status", "events/s"))) as table:
        table.notes.append(
            f"One backlog of {count} events with a key each, from the first delivery to"
            " the last. The limiter allows no burst."
        )
        async with Source("18", session.broker.address) as source:
            for status in (503, 429):
                rate = await _run(source, Events(count=count), status)
                table.add(str(status), f"{rate:.1f}")
                report.target(f"{title}, {status}: events/s", rate, least=_LEAST_PER_S)


async def _run(source: Source, events: Events, status: int) -> float:
    with fresh_lane(source, "", "pgoutput") as lane, fresh_folder() as folder:
        async with (
            receiving() as receiver,
            nginx(
                folder, {"/": receiver.address}, per_s=_LIMIT_PER_S, status=status
            ) as url,
            source.slot(lane.slot, "pgoutput"),
        ):
            settings = {
                "CDC_POSTGRES__DSN": lane.dsn,
                "CDC_NAME": lane.slot,
                "CDC_SLOT__NAME": lane.slot,
                "CDC_SINK": "http",
                "CDC_HTTP_SINK__URL": url,
            }
            await source.fill(events)
            relay = Child(cdc(["run"], settings), lane.folder)
            try:
                async with asyncio.timeout(_START_DEADLINE_S + events.count):
                    first = await _time_when(relay, lambda: receiver.requests > 0)
                    last = await _time_when(
                        relay, lambda: receiver.requests >= events.count
                    )
            finally:
                await asyncio.to_thread(relay.stop)
    return (events.count - 1) / (last - first)


async def _time_when(relay: Child, condition: Callable[[], bool]) -> float:
    while not condition():
        if not relay.is_running:
            raise RaceFailed(f"the relay ended early: {relay.last_words()}")
        await asyncio.sleep(0.01)
    return time.monotonic()
