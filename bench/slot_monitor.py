"""The server's CPU time for one poll of the slot monitor."""

import asyncio
from typing import Final

from pydantic import SecretStr

from bench.usage import grown, usage_of
from cdc.local import LocalPostgres
from slots import catalog
from walferry_base.postgres import Target, connect
lazy from bench.session import Session

_SLOTS: Final = 50
_POLLS: Final = 50
_SAMPLES: Final = 4


async def slot_monitor(session: Session) -> None:
    """Measure a poll of many slots, on an older and a recent Postgres."""
    for version in ("15", "18"):
        server = LocalPostgres(version, settings={"max_replication_slots": str(_SLOTS)})
        try:
            await asyncio.to_thread(server.start)
            cost_ms = await _cost_ms(server)
        finally:
            await asyncio.to_thread(server.close)
        what = f"a poll of {_SLOTS} slots, Postgres {version}: server CPU, ms"
        session.report.target(what, cost_ms, most=5)


async def _cost_ms(server: LocalPostgres) -> float:
    async with await connect(Target(dsn=SecretStr(server.dsn()))) as connection:
        for number in range(_SLOTS):
            await catalog.create_slot(connection, f"s{number}")
        backend, costs_s = connection.info.backend_pid, []
        for _ in range(_SAMPLES):
            before = usage_of(backend)
            for _ in range(_POLLS):
                await catalog.read(connection)
            costs_s.append(grown(before, usage_of(backend)))
    # Use the best sample: the others shared the CPU caches with other processes.
    return 1000 * min(costs_s) / _POLLS
