"""``cdc status`` imports lazily, which only a fresh interpreter shows."""

import asyncio
import json
import subprocess
import sys

import pytest

from cdc.errors import ExitCode
from cdc.local import PortLease
from cdc.local.aws import aws_environment
from tests.relays.harness import Relay
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

PROGRAM = """
import atexit, sys
from cdc.cli import main
atexit.register(lambda: print(*sys.modules, file=sys.stderr))
main()
"""
LASTING = """
import contextlib, sys
from cdc.cli import main
with contextlib.suppress(SystemExit):
    main()
lazy import not_installed
import walferry.alembic
assert "walferry.sqlalchemy.autogenerate" in sys.modules
"""
OWN_CODE = """
from cdc import sinks
lazy import not_installed

class Sink(sinks.Sink):
    async def publish(self, batch):
        return not_installed.send(batch)

def token():
    return not_installed.token()
"""


async def cold_status(relay, *options, program=PROGRAM, cwd=None):
    """Return the exit code, the output and the loaded modules."""
    done = await asyncio.to_thread(
        subprocess.run,
        [sys.executable, "-c", program, "status", *options],
        cwd=cwd,
        env=relay.settings(),
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert "Traceback" not in done.stderr
    return done.returncode, done.stdout, done.stderr.split()


@pytest.mark.parametrize("kind", ["slot", "polling"])
async def test_running_relay_is_healthy_without_the_code_that_runs_one(
    source_of, tmp_path, kind
):
    file = {"CDC_SINK": "jsonl", "CDC_JSONL__PATH": str(tmp_path / "events")}
    relay = Relay(source=await source_of(), overrides=file | {"CDC_SOURCE": kind})
    await relay.succeeds("init", "--yes")

    async with relay.process() as process:
        await process.streaming()
        await eventually(lambda: is_healthy(relay), 60)
        code, _, modules = await cold_status(relay)

    assert code == 0
    assert "cdc.relay.pump" not in modules


async def is_healthy(relay):
    code, *_ = await relay.cdc("status")
    return code == 0


@pytest.mark.parametrize("sink", ["kafka", "rabbitmq", "redis", "sqs", "http"])
async def test_problems_are_those_that_eager_imports_find(source_of, sink):
    with PortLease() as unused:
        address = f"127.0.0.1:{unused.port}"
        settings = aws_environment(f"http://{address}") | {
            "CDC_SINK": sink,
            "CDC_KAFKA__BOOTSTRAP_SERVERS": address,
            "CDC_RABBITMQ__URL": f"amqp://{address}",
            "CDC_REDIS__URL": f"redis://{address}",
            "CDC_HTTP_SINK__URL": f"http://{address}",
        }
        relay = Relay(source=await source_of(), overrides=settings)

        code, printed, _ = await cold_status(relay, "--json")
        _, expected, _ = await relay.cdc("status", "--json")

    assert code == ExitCode.UNHEALTHY
    assert json.loads(printed)["problems"] == json.loads(expected)["problems"]


async def test_process_that_lives_on_imports_as_before(source_of):
    relay = Relay(source=await source_of(), overrides={"CDC_SINK": "jsonl"})

    code, *_ = await cold_status(relay, program=LASTING)

    assert code == 0


@pytest.mark.parametrize("sink", ["own:Sink", "kafka"])
async def test_lazy_imports_of_the_users_code_stay_lazy(source_of, tmp_path, sink):
    (tmp_path / "own.py").write_text(OWN_CODE, "utf-8")
    with PortLease() as unused:
        kafka = {
            "CDC_KAFKA__BOOTSTRAP_SERVERS": f"127.0.0.1:{unused.port}",
            "CDC_KAFKA__SECURITY_PROTOCOL": "SASL_PLAINTEXT",
            "CDC_KAFKA__SASL__MECHANISM": "OAUTHBEARER",
            "CDC_KAFKA__SASL__TOKEN_PROVIDER": "own:token",
        }
        settings = {"CDC_SINK": sink} | (kafka if sink == "kafka" else {})
        relay = Relay(source=await source_of(), overrides=settings)

        code, printed, _ = await cold_status(relay, cwd=tmp_path)

    assert code == ExitCode.UNHEALTHY
    assert "not_installed" not in printed
