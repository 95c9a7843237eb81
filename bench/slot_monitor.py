"""The CPU time of the slot monitor: the server's for a poll, and its own for alarms."""

import asyncio
import time
from contextlib import closing
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Final, override

import psycopg
from pydantic import SecretStr

from bench.process import Child, fresh_folder, python
from bench.usage import grown, usage_of
from cdc.local import LocalPostgres
from slots import catalog
from walferry_base.postgres import Target, connect
lazy from bench.session import Session

_SLOTS: Final = 50
_POLLS: Final = 50
_SAMPLES: Final = 4
_IN_ALARM: Final = 200
_DEADLINE_S: Final = 300.0
_WRITE_WAL: Final = "SELECT pg_logical_emit_message(true, '', repeat('x', 3000000))"
_CREATE_SLOTS: Final = """
SELECT pg_create_physical_replication_slot('s' || n, true) FROM generate_series(1, %s) n
"""


class _Webhook(BaseHTTPRequestHandler):
    """Accepts any alarm."""

    received = 0

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        _Webhook.received += 1
        self.send_response(HTTPStatus.NO_CONTENT)
        self.end_headers()

    @override
    def log_message(self, *_arguments: object) -> None:
        pass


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
    few, many = [await asyncio.to_thread(alarm_cpu_s, n) for n in (20, _IN_ALARM)]
    session.report.keep("slots watch: CPU s", {"20": few, str(_IN_ALARM): many})
    what = f"slots watch: CPU to send the alarms of {_IN_ALARM} slots / of 20"
    session.report.target(what, many / few, most=2)


def alarm_cpu_s(slots: int) -> float:
    """Return the CPU time of ``slots watch``, from its start to its last alarm."""
    settings = {
        "max_replication_slots": str(2 * slots),
        "max_slot_wal_keep_size": "9GB",
    }
    with (
        closing(LocalPostgres("18", settings=settings)) as server,
        HTTPServer(("127.0.0.1", 0), _Webhook) as webhook,
        fresh_folder() as folder,
    ):
        server.start()
        with psycopg.connect(server.dsn(), autocommit=True) as connection:
            connection.execute(_CREATE_SLOTS, [slots])
            connection.execute(_WRITE_WAL)
        variables = {
            "SLOTS_DSN": server.dsn(),
            "SLOTS_NOTIFY": f"http://127.0.0.1:{webhook.server_port}",
            "RUNTIME_DIRECTORY": str(folder),
        }
        words = "watch", "--limit", "lag=1MB:2MB"
        child = Child(python("-m", "slots.cli", *words, variables=variables), folder)
        try:
            _Webhook.received, webhook.timeout = 0, 1.0
            deadline = time.monotonic() + _DEADLINE_S
            while (used := usage_of(child.pid)) and time.monotonic() < deadline:
                if _Webhook.received >= slots:
                    return used.cpu_s
                webhook.handle_request()
            raise RuntimeError(f"slots watch has not sent all: {child.last_words()}")
        finally:
            child.stop()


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
