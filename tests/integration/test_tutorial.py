"""The tutorial's commands work as printed, and its code is the sample shop's."""

import asyncio
import re
import sys
from pathlib import Path
from runpy import run_path
from textwrap import dedent, indent
lazy from collections.abc import Awaitable, Callable, Iterator

import pytest

from cdc.local import LocalRedis, PortLease
from cdc.local.processes import Program, run
from docs.lists import ROOT
from tests.servers.redis import redis_server
from tests.waiting import eventually
lazy from tests.servers.postgres import Source

SHOP = ROOT / "examples" / "shop"
PAGE = (SHOP / "README.md").read_text("utf-8")


def blocks(language: str) -> list[str]:
    """Return the page's code blocks in a language, in their order."""
    return re.findall(rf"^```{language}\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)


@pytest.mark.parametrize("code", blocks("python"))
def test_tutorial_code_matches_sample_shop(code: str) -> None:
    files = [file.read_text("utf-8") for file in (SHOP / "shop").rglob("*.py")]
    depths = [indent(dedent(code), " " * width) for width in (0, 4, 8)]
    assert any(one in text for text in files for one in depths)


@pytest.mark.parametrize("target", re.findall(r"\]\(([^)#]+)", PAGE))
def test_tutorial_links_to_existing_pages(target: str) -> None:
    assert (SHOP / target).exists()


@pytest.mark.parametrize("orders", [1, 4, 402])
def test_sample_run_places_every_order(orders: int) -> None:
    placed: list[int] = []

    class Shop:
        """A shop that takes orders, and has nothing that could be killed."""

        order = staticmethod(placed.append)
        kill = start = stop = staticmethod(str)

    run_path(str(SHOP / "run.py"))["place"](Shop(), Shop(), orders)

    assert sorted(placed) == list(range(orders))


@pytest.fixture
def broker() -> Iterator[LocalRedis]:
    with redis_server("redis", None) as server:
        yield server


@pytest.fixture
def programs() -> Iterator[list[Program]]:
    """Starts programs that are stopped when the test ends."""
    started: list[Program] = []
    yield started
    for program in started:
        program.kill()


@pytest.mark.postgres
@pytest.mark.redis
async def test_tutorial_commands_produce_invoice_and_receipt(
    source_of: Callable[..., Awaitable[Source]],
    broker: LocalRedis,
    programs: list[Program],
    tmp_path: Path,
) -> None:
    source = await source_of("18", "pgoutput")
    exports = re.findall(r"^export .*$", PAGE, re.MULTILINE)
    assert exports[:2] == [
        "export SHOP_DATABASE=postgresql://postgres:demo@localhost:5432/postgres",
        "export SHOP_BROKER=redis://localhost:6379/0",
    ]
    exports[:2] = [f"SHOP_DATABASE='{source.dsn}'", f"SHOP_BROKER='{broker.url}'"]
    setting_up, running, ordering = blocks("sh")

    with PortLease() as port:

        def shell(command: str) -> list[str]:
            command = command.replace("runserver", "runserver 8000")
            command = command.replace("8000", str(port.port))
            return ["sh", "-ec", "\n".join(["set -a", *exports, f"exec {command}"])]

        environment = {"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"}
        for command in setting_up.splitlines():
            await asyncio.to_thread(
                run, shell(command), cwd=SHOP, environment=environment
            )
        for number, command in enumerate(running.splitlines()):
            programs.append(
                Program(
                    shell(command),
                    log=tmp_path / f"{number}.log",
                    cwd=SHOP,
                    environment=environment,
                )
            )
        # The shop may not be listening yet; a reader would type this a minute later.
        patient = "curl --retry-connrefused --retry 60 --retry-delay 1"
        order = shell(ordering.strip().replace("curl", patient))
        answer = await asyncio.to_thread(run, order, cwd=SHOP, environment=environment)
        assert '{"order": 1}' in answer

        async def counted() -> bool:
            [row] = await source.fetch(blocks("sql")[0])
            return list(row.values()) == [1, 1, 1]

        await eventually(counted, 60.0, what="there is an invoice and a receipt")
