"""The relay works with the lowest versions that ``pyproject.toml`` allows.

pip keeps an installed package that satisfies a requirement, so an application may have
any of them.
"""

import asyncio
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
for file in [*site.glob("cdc/**/*.py"), *site.glob("slots/**/*.py")]:
    parts = file.relative_to(site).with_suffix("").parts
    if not {"demo", "local", "testing", "__main__"} & set(parts):
        importlib.import_module(".".join(parts).removesuffix(".__init__"))
"""


@pytest.fixture
def lowest(tmp_path):
    """An environment's programs. Some of those versions need Python 3.11."""
    is_oldest = sys.version_info < (3, 12)
    python = sys.executable if is_oldest else programs("python", "3.11") / "python3"
    folder = tmp_path / "lowest"
    new_environment(folder, python, "--resolution=lowest-direct", f"{ROOT}[{EXTRAS}]")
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
    await asyncio.to_thread(run, [str(lowest / "python"), "-I", "-c", IMPORT_ALL])
