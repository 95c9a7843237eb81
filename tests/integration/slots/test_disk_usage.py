"""``slots why`` names what fills the disk when no slot's WAL does."""

import re

import pytest

from slots import catalog
from tests.waiting import eventually
from walferry_base.units import MB

pytestmark = pytest.mark.postgres


async def disk_causes(slots, target):
    document = await slots.json(target, "why")
    return {cause["who"]: cause for cause in document["disk_causes"]}


async def test_failing_archiver_and_wal_keep_size_are_named(stage_of, slots):
    stage = await stage_of(
        "18", archive_mode="on", archive_command="false", wal_keep_size="6MB"
    )
    await stage.admin.execute("CREATE ROLE plain LOGIN")
    await stage.write(10)

    async def any_role_sees(*expected):
        assert (*await disk_causes(slots, stage.as_role("plain")),) == expected
        return True

    await eventually(lambda: any_role_sees("archiver", "wal_keep_size"))
    found = await disk_causes(slots, stage.target)
    assert found["archiver"]["held_bytes"] >= 6 * MB

    for statement in re.findall(
        "(?:ALTER|SELECT).*?;", found["wal_keep_size"]["remedy"]
    ):
        await stage.admin.execute(statement)
    await eventually(lambda: any_role_sees("archiver"))


async def test_spill_files_are_reported(stage_of, slots):
    stage = await stage_of("15", logical_decoding_work_mem="64kB")
    await catalog.create_slot(stage.admin, "orders")
    await stage.consumer("orders")
    session = await stage.begin_write()
    await session.execute("INSERT INTO public.t SELECT generate_series(1, 20000)")

    async def has_spilled():
        found = await disk_causes(slots, stage.target)
        return found.get("spill_files", {}).get("held_bytes", 0) > MB

    await eventually(has_spilled)
