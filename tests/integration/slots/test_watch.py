"""``slots watch`` as a process: metrics, alarms, outages."""

import asyncio
import json
import os
import signal
import urllib.error
import urllib.request
from contextlib import asynccontextmanager
from typing import Any
lazy from collections.abc import AsyncIterator, Callable, Iterator

import pytest
from pydantic import SecretStr

from cdc.local import PortLease
from slots import catalog
from slots import watch as watch_module
from slots.watch import Watch
from tests.integration.slots.webhook_receiver import WebhookReceiver
from tests.relays import warm
from tests.relays.process import Process, program
from tests.waiting import Stopwatch, eventually
from walferry_base.postgres import Target
lazy from tests.integration.slots.stage import Stage

pytestmark = pytest.mark.postgres

SECRET = "s3cr3t-token"  # noqa: S105 - a test's
LABELS = '{database="postgres",slot_name="orders",slot_type="logical"}'


class Watching:
    """A running ``slots watch``."""

    def __init__(self, process: Process, port: int) -> None:
        self.process = process
        self._port = port

    async def get(self, path: str) -> tuple[int, str]:
        return await asyncio.to_thread(self._get, path)

    async def metrics(self) -> dict[str, float]:
        _, text = await self.get("/metrics")
        lines = [line for line in text.splitlines() if not line.startswith("#")]
        return {name: float(value) for name, value in (x.rsplit(" ", 1) for x in lines)}

    def _get(self, path: str) -> tuple[int, str]:
        url = f"http://127.0.0.1:{self._port}{path}"
        try:
            with urllib.request.urlopen(url, timeout=5) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as exc:
            with exc:
                return exc.code, exc.read().decode()
        except urllib.error.URLError:
            return 0, ""

    async def end(self, number: signal.Signals = signal.SIGTERM) -> tuple[str, str]:
        self.process.send_signal(number)
        async with asyncio.timeout(20):
            out, err = await self.process.communicate()
        return out.decode(), err.decode()


@asynccontextmanager
async def watching(
    stage: Stage, *arguments: str, **variables: str
) -> AsyncIterator[Watching]:
    with PortLease() as lease:
        listen = f"127.0.0.1:{lease.port}"
        process = await warm.start(
            "slots.cli",
            ("watch", "--interval", "0.1s", "--listen", listen, *arguments),
            {
                "PATH": os.environ["PATH"],
                "CDC_POSTGRES__DSN": stage.target.dsn.get_secret_value(),
                **variables,
            },
        )
        try:
            yield Watching(process, lease.port)
        finally:
            if process.returncode is None:
                process.kill()
                await process.communicate()


@pytest.fixture
def receiver() -> Iterator[WebhookReceiver]:
    with WebhookReceiver(SECRET).serving() as running:
        yield running


def posted(receiver: WebhookReceiver) -> list[tuple[Any, ...]]:
    return [
        (body["state"], body["alarm"], body["level"], body["slot_name"])
        for body in receiver.bodies
    ]


async def test_alarms_are_posted_and_shown_when_raised_and_cleared(
    stage: Stage, receiver: WebhookReceiver
) -> None:
    await catalog.create_slot(stage.admin, "orders")
    limits = ("--limit", "lag=4MB:1GB", "--limit", "inactive=off")
    async with watching(stage, *limits, SLOTS_NOTIFY=receiver.url) as watch:

        async def is_ready() -> bool:
            return (await watch.get("/readyz"))[0] == 200

        await eventually(is_ready)
        assert (await watch.metrics())["walferry_slots_poll_success"] == 1

        await stage.write(6)
        await eventually(lambda: len(receiver.bodies) == 1)

        async def shows_all() -> dict[str, float]:
            shown = await watch.metrics()
            assert shown.get(f"walferry_slot_lag_bytes{LABELS}", 0) > 6_000_000
            return shown

        # The watch may have polled while the WAL was still being written.
        shown = await eventually(shows_all)
        assert any('alarm="lag"' in name for name in shown)
        status = json.loads((await watch.get("/status"))[1])
        assert status["slots"][0]["verdict"] == "warning"
        page = json.loads((await watch.get("/page.json"))[1])
        assert page["sentence"] == "The replication slot needs attention"
        assert "`slots why orders`" in page["advice"][0]["remedies"][0]

        await stage.confirm_all("orders")
        await eventually(lambda: len(receiver.bodies) == 2)
        out, err = await watch.end()

    assert watch.process.returncode == 0
    assert posted(receiver) == [
        ("raised", "lag", "warning", "orders"),
        ("cleared", "lag", "warning", "orders"),
    ]
    assert "orders" in out
    assert "alarm_raised" in err
    assert SECRET not in out + err


async def test_restart_removes_stale_metrics_and_raises_no_alarm(
    stage: Stage, receiver: WebhookReceiver
) -> None:
    await catalog.create_slot(stage.admin, "orders")
    limits = ("--limit", "inactive=off")
    async with watching(stage, *limits, SLOTS_NOTIFY=receiver.url) as watch:

        async def shows(value: float) -> bool:
            shown = await watch.metrics()
            return shown.get("walferry_slots_poll_success") == value

        await eventually(lambda: shows(1))

        await asyncio.to_thread(stage.server.stop, "immediate")
        await eventually(lambda: shows(0))
        assert f"walferry_slot_lag_bytes{LABELS}" not in await watch.metrics()
        code, reason = await watch.get("/readyz")
        assert code == 503
        assert f"127.0.0.1:{stage.server.port}/postgres as postgres: " in reason
        assert (await watch.get("/livez"))[0] == 200
        assert "error" in json.loads((await watch.get("/status"))[1])

        await asyncio.to_thread(stage.server.start)
        await eventually(lambda: shows(1))
        _, err = await watch.end(signal.SIGINT)

    assert watch.process.returncode == 0
    assert posted(receiver) == []
    assert err.count("slots_not_read") == 1
    assert "Traceback" not in err


async def test_hung_webhook_does_not_block_the_watch(
    stage: Stage, receiver: WebhookReceiver
) -> None:
    await catalog.create_slot(stage.admin, "orders")
    receiver.gate.clear()
    async with watching(
        stage, "--limit", "inactive=0.1s", SLOTS_NOTIFY=receiver.url
    ) as watch:

        async def shows_alarm() -> bool:
            return any('alarm="inactive"' in name for name in await watch.metrics())

        await eventually(shows_alarm)
        await stage.write(3)

        async def moves() -> bool:
            shown = await watch.metrics()
            return shown.get(f"walferry_slot_lag_bytes{LABELS}", 0) > 3_000_000

        await eventually(moves)
        receiver.gate.set()
        await watch.end()


async def test_address_in_use_prints_one_line_with_remedy(stage: Stage) -> None:
    with PortLease() as lease:
        listen = f"127.0.0.1:{lease.port}"
        server = await asyncio.start_server(
            lambda _r, _w: None, "127.0.0.1", lease.port
        )
        async with server:
            dsn = stage.target.dsn.get_secret_value()
            command = "watch", "--listen", listen, "--dsn", dsn
            code, _, err = await program("slots.cli", command, {})

    assert code == 1
    assert err.startswith(f"slots: cannot listen on {listen}: ")
    assert err.count("\n") == 1


async def test_unresponsive_server_fails_the_reading_in_time(
    stage: Stage, proxy: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_module, "READING_LIMIT_S", 0.5)
    between = await proxy("127.0.0.1", stage.server.port)
    dsn = f"postgresql://postgres@127.0.0.1:{between.port}/postgres"
    watch = Watch(Target(dsn=SecretStr(dsn)))
    assert (await watch.poll()).reading is not None

    between.stall()
    async with asyncio.timeout(10):
        view = await watch.poll()

    assert view.reading is None
    assert "no answer within 0.5 s" in str(view.error)
    between.resume()

    async def reads_again() -> bool:
        return (await watch.poll()).reading is not None

    await eventually(reads_again)
    await watch.close()


async def test_watch_stops_promptly_despite_unresponsive_server(
    stage: Stage, proxy: Callable[..., Any]
) -> None:
    between = await proxy("127.0.0.1", stage.server.port)
    dsn = f"postgresql://postgres@127.0.0.1:{between.port}/postgres"
    watch = Watch(Target(dsn=SecretStr(dsn)), interval_s=0.01)
    running = asyncio.create_task(watch.run())
    await eventually(lambda: watch.latest is not None)

    between.stall()
    running.cancel()

    with Stopwatch() as waited:
        await asyncio.wait({running})
    assert waited.seconds < 2
    assert running.cancelled()
