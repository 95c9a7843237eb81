"""Rows in child tables are not published, and nothing claims that all is well."""

import json
import re
import shlex

import pytest

from tests.relays.to_file import FileRelay
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

CHILD = 'CREATE TABLE "outbox 2026" () INHERITS (outbox)'
INSERT = """
INSERT INTO "outbox 2026" (aggregatetype, aggregateid, type, seq)
VALUES ('order', '1', 'created', 1000)
RETURNING id::text
"""

# Of TimescaleDB, walferry reads only this view.
HYPERTABLE = """
CREATE SCHEMA timescaledb_information;
CREATE VIEW timescaledb_information.hypertables AS
    SELECT 'public'::name AS hypertable_schema, 'outbox'::name AS hypertable_name
"""


@pytest.fixture(params=["slot", "polling"])
async def shop(request, source_of, tmp_path):
    overrides = {"CDC_SOURCE": request.param, "CDC_ALARMS__INTERVAL_S": "0.2"}
    shop = FileRelay(
        source=await source_of("18"), path=tmp_path / "events", overrides=overrides
    )
    await shop.succeeds("init", "--yes")
    return shop


async def report(shop, command):
    _, out, _ = await shop.cdc(command, "--json")
    return json.loads(out)


async def has_health(relay, *, is_healthy):
    async def matches():
        return (await relay.status())["healthy"] is is_healthy

    await eventually(matches, what=f"healthy is {is_healthy}")


async def test_child_with_rows_is_reported_until_it_is_detached(shop):
    source = shop.source
    async with shop.process() as relay:
        await relay.streaming()
        await source.execute(CHILD)
        await source.execute(INSERT)

        await has_health(relay, is_healthy=False)
        assert 'alarm="child_tables"' in (await relay.get("/metrics"))[1]
        (problem,) = (await report(shop, "status"))["problems"]
        assert "outbox 2026" in problem["reason"]
        _, *audit = await shop.cdc("audit")
        assert "outbox 2026" in "".join(audit)

        await source.execute(re.findall("`(ALTER .*?)`", problem["remedy"])[0])
        await has_health(relay, is_healthy=True)


@pytest.mark.slow
async def test_rows_of_a_child_are_kept_and_the_printed_remedy_publishes_them(shop):
    await shop.source.execute(CHILD)
    await shop.succeeds("init", "--upgrade", "--yes")
    published = await shop.run_once(1)
    assert not (await report(shop, "audit"))["blind_spots"]
    missed = await shop.source.value(INSERT)
    published += await shop.run_once(1)
    await shop.succeeds("prune", "--keep", "0s", "--yes")
    audit = await report(shop, "audit")
    assert audit["result"] == "incomplete"

    remedy = audit["blind_spots"][-1]["remedy"]
    (tables,) = shlex.split(remedy.partition("CDC_OUTBOX__TABLES=")[2])
    shop.overrides["CDC_OUTBOX__TABLES"] = tables
    for command in re.findall("`cdc (.*?)`", remedy):
        await shop.succeeds(*command.split(), "--yes")
    later = await shop.run_once(1)

    assert sorted(shop.ids()) == sorted([*published, missed, *later])


async def test_hypertable_is_named_before_it_has_a_chunk(shop):
    await shop.source.execute(HYPERTABLE)

    for command in (["init", "--yes"], ["check"]):
        assert "hypertable" in await shop.output(*command, code=3)


async def test_many_children_are_listed_up_to_a_limit(source_of, tmp_path):
    shop = FileRelay(source=await source_of("18"), path=tmp_path / "events")
    await shop.source.create_outbox()
    for number in range(5):
        await shop.source.execute(f"CREATE TABLE p{number} () INHERITS (outbox)")

    assert "public.p2 and 2 others" in " ".join((await shop.output("check")).split())
