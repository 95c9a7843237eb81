"""``cdc check`` suggests the index on the age column, and ``--upgrade`` adds it."""

import re

import pytest

from tests.relays.to_file import FileRelay

pytestmark = pytest.mark.postgres

INDEXES = "SELECT count(*) FROM pg_indexes WHERE indexdef LIKE '%(created_at)'"


@pytest.mark.parametrize("remedy", ["command", "statement"])
async def test_remedy_indexes_the_age_column_of_a_large_table(project, remedy):
    project.settings["CDC_RETENTION__AGE_COLUMN"] = "Made %s"
    await project.source.create_outbox(
        "CREATE TABLE outbox (id serial, aggregatetype text DEFAULT 'order',"
        ' aggregateid text, type text, payload jsonb, "Made %s" timestamp)'
    )
    await project.sql("INSERT INTO outbox DEFAULT VALUES")
    assert "outbox.age_index" not in await project.check("warning")
    await project.sql("INSERT INTO outbox SELECT FROM generate_series(1, 100000)")
    await project.sql("ANALYZE outbox")

    warning = (await project.check("warning"))["outbox.age_index"]
    if remedy == "command":
        await project.cdc(*re.search("`cdc (.*)`", warning)[1].split())
    else:
        await project.sql(re.search("CREATE .*", warning)[0])

    assert "outbox.age_index" not in await project.check("warning")


@pytest.mark.parametrize("kind", ["slot", "polling"])
async def test_relay_runs_without_the_index_and_during_its_build(
    project, tmp_path, kind
):
    source = project.source
    relay = FileRelay(
        source=source, path=tmp_path / "events", overrides={"CDC_SOURCE": kind}
    )
    await relay.succeeds("init", "--yes")
    await source.execute("DROP INDEX walferry_outbox_created_at")
    await relay.succeeds("init", "--yes")
    assert await source.value(INDEXES) == 0

    async with relay.process() as process:
        await process.streaming()
        ids = [await source.insert_event()]
        await relay.succeeds("init", "--upgrade", "--yes")
        ids.append(await source.insert_event())
        await relay.has(*ids)

    assert relay.ids() == ids
    assert await source.value(INDEXES) == 1
