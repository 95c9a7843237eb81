"""The relay works with the lowest versions that ``pyproject.toml`` allows.

pip keeps an installed package that satisfies a requirement, so an application may have
any of them.
"""

import asyncio
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from cdc.local import PortLease
from cdc.local.processes import Program, run
from tests.install import new_environment
from tests.relays.to_file import FileRelay
from tests.servers.conda_forge import programs

pytestmark = pytest.mark.postgres

ROOT = Path(__file__).parents[2]
EXTRAS = "relay,http,notify,rabbitmq,redis,sqs"
# Most modules are imported only by the command or the sink that needs them.
IMPORT_ALL = """
import importlib, pathlib, cdc
site = pathlib.Path(cdc.__file__).parents[1]
ours = "cdc", "slots", "walferry_base"
for file in (one for name in ours for one in (site / name).rglob("*.py")):
    parts = file.relative_to(site).with_suffix("").parts
    if not {"demo", "local", "testing", "__main__"} & set(parts):
        importlib.import_module(".".join(parts).removesuffix(".__init__"))
"""
EXTEND_CONFIG = r"""
import tomllib
from cdc.settings.writing import as_toml
existing = "[outbox.columns]\nid = 'a'\n[log]\nlevel = 'info'\n[outbox]\ntopic = 'a'\n"
new = {"CDC_OUTBOX__TABLES": "events", "CDC_OUTBOX__COLUMNS__KEY": "k"}
outbox = tomllib.loads(as_toml(new, existing))["outbox"]
assert outbox == {"columns": {"id": "a", "key": "k"}, "topic": "a", "tables": "events"}
"""


@pytest.fixture(scope="module")
def lowest(tmp_path_factory):
    """An environment's programs. Some of those versions need Python 3.11."""
    is_oldest = sys.version_info < (3, 12)
    python = sys.executable if is_oldest else programs("python", "3.11") / "python3"
    folder = tmp_path_factory.mktemp("lowest")
    options = "--resolution=lowest-direct", "--reinstall-package=walferry"
    new_environment(folder, python, *options, f"{ROOT}[{EXTRAS}]")
    return folder / "bin"


async def test_relay_delivers_and_serves_http(lowest, source_of, tmp_path):
    shop = FileRelay(source=await source_of(), path=tmp_path / "events.jsonl")
    cdc, log = str(lowest / "cdc"), tmp_path / "relay.log"

    with PortLease() as lease:
        address = f"127.0.0.1:{lease.port}"
        settings = shop.settings(CDC_HTTP__LISTEN=address)
        for command in (["init", "--yes"], ["check"]):
            await asyncio.to_thread(run, [cdc, *command], environment=settings)
        event = await shop.source.insert_event()
        relay = Program([cdc, "run"], log=log, cwd=tmp_path, environment=settings)
        try:
            await asyncio.to_thread(relay.wait_ready, shop.ids, 60)
            async with httpx.AsyncClient(
                base_url=f"http://{address}", timeout=30, trust_env=False
            ) as client:
                page, status, metrics = [
                    await client.get(path) for path in ("/", "/status", "/metrics")
                ]
        finally:
            relay.kill()

    assert shop.ids() == [event]
    assert page.status_code == 200
    assert status.json()["state"] == "streaming"
    assert "walferry_events_published_total" in metrics.text


@pytest.mark.parametrize(
    "script", [IMPORT_ALL, EXTEND_CONFIG], ids=["import", "config"]
)
def test_other_commands_and_sinks_have_what_they_need(lowest, script):
    done = subprocess.run(
        [lowest / "python", "-I", "-c", script],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )

    assert done.returncode == 0, done.stderr
