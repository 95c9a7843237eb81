"""``CDC_SNAPSHOT=outbox`` is harmless afterwards, and refused where it cannot work."""

from pathlib import Path

import pytest

from tests.integration.setup.test_earlier_rows import (
    INSERT,
    USAGE,
    both_sources,
    has_start,
    payloads,
    published,
)
from tests.relays.process import RelayProcess
from tests.servers.postgres import OUTBOX
from tests.waiting import eventually

pytestmark = pytest.mark.postgres


@pytest.fixture(autouse=True)
async def _filled(project):
    project.settings["CDC_SNAPSHOT"] = "outbox"
    await project.sql(OUTBOX)
    await project.sql(INSERT.format(1))


def empty_the_sink():
    for file in Path().glob("events.jsonl*"):
        file.unlink()


@both_sources
async def test_relay_moves_to_an_empty_sink(project, kind):
    project.settings["CDC_SOURCE"] = kind
    await project.cdc("init", "--yes")
    async with RelayProcess(project.settings) as relay:
        await relay.streaming()
        await project.sql(INSERT.format(2))
        await eventually(lambda: payloads() == [1, 2], 60)
        assert await relay.stop() == 0
    empty_the_sink()
    await project.sql(INSERT.format(3))

    project.settings["CDC_SLOT__TAKEOVER"] = "true"
    await project.cdc("init", "--yes")

    assert await published(project, 1) == [3]


async def test_takeover_of_a_slot_that_nobody_has_read_is_refused(project):
    source = project.source
    await project.sql(f"CREATE PUBLICATION {source.publication} FOR TABLE outbox")
    await source.create_slot()

    assert "CDC_SNAPSHOT" in await project.cdc("run", code=3, CDC_SLOT__TAKEOVER="true")


async def test_stdout_is_refused_before_anything_is_created(project):
    stdout = {"CDC_JSONL__PATH": "-"}
    for options in (["--yes"], ["--yes", "--upgrade"], ["--print"]):
        await project.cdc("init", *options, code=USAGE, **stdout)
    (row,) = await project.source.fetch("SELECT * FROM outbox")
    assert "txid" not in row
    assert not await project.source.fetch("SELECT oid FROM pg_publication")

    await project.cdc("init", "--yes")
    assert "CDC_JSONL__PATH" in await project.cdc("run", code=USAGE, **stdout)
    assert "CDC_JSONL__PATH" in str(await project.check("failure", **stdout))
    assert not await has_start(project)

    assert await published(project, 1) == [1]
