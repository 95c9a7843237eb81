"""The first start on a slot from which another publisher has delivered rows."""

import json

import pytest

from tests.relays.process import RelayProcess
from tests.waiting import eventually

pytestmark = pytest.mark.postgres


@pytest.mark.parametrize("is_takeover", [True, False])
async def test_delivered_rows_are_not_sent_again_after_a_takeover(
    project, tmp_path, is_takeover
):
    source, file = project.source, tmp_path / "events.jsonl"
    project.settings["CDC_SLOT__TAKEOVER"] = str(is_takeover)
    await source.create_outbox()
    await project.cdc("init", "--yes")
    delivered = await source.insert_event()
    await source.advance_slot()
    waiting = await source.insert_event()

    async with RelayProcess(project.settings) as relay:
        await eventually(lambda: file.exists() and waiting in file.read_text(), 60)
        assert await relay.stop() == 0
    await project.cdc("replay", "--unproven", "--yes")

    ids = [json.loads(line)["id"] for line in file.read_text().splitlines()]
    assert ids == ([waiting] if is_takeover else [waiting, delivered])
    assert not (is_takeover and "rows_not_in_stream" in relay.stderr)


async def test_audit_excuses_only_the_rows_from_before_the_takeover(project, tmp_path):
    source, file = project.source, tmp_path / "events.jsonl"
    project.settings["CDC_SLOT__TAKEOVER"] = "true"
    await source.create_outbox()
    await source.insert_event()
    await source.advance_slot()
    async with RelayProcess(
        project.settings | {"CDC_STATUS_INTERVAL_S": "0.2"}
    ) as relay:
        await relay.streaming(60)
        lost = await source.insert_event()

        await eventually(lambda: lost in file.read_text())
        file.write_text(file.read_text().replace(lost, lost[::-1]))

        async def audit():
            return json.loads(await project.cdc("audit", "--json", code=7))

        report = await eventually(audit, 90)

    assert report["counts"]["inherited"] == 1
    assert [one["id"] for one in report["findings"]] == [lost]


async def test_slot_that_init_creates_has_delivered_nothing(project, tmp_path):
    source, file = project.source, tmp_path / "events.jsonl"
    project.settings["CDC_SLOT__TAKEOVER"] = "true"
    await source.create_outbox()
    await source.drop_slot()
    earlier = await source.insert_event()
    await project.cdc("init", "--yes")

    async with RelayProcess(project.settings) as relay:
        await relay.streaming(60)
        assert await relay.stop() == 0
    await project.cdc("replay", "--unproven", "--yes")

    assert earlier in file.read_text()
