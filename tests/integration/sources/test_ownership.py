"""Whose slot and position it is, when names alone do not tell."""

import re
from dataclasses import replace

import pytest

from tests.integration.sources.polling.relays import polling_relay
from tests.integration.sources.test_identity import (
    BILLING,
    insert,
    settings_in,
)
from tests.relays.harness import OPERATOR
from tests.relays.to_file import FileRelay
from tests.servers.postgres import OUTBOX
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

CREATE_BILLING = "CREATE TABLE billing (LIKE outbox INCLUDING ALL)"


@pytest.fixture
def relay_of(source_of, tmp_path):
    async def make(kind=FileRelay, plugin="pgoutput"):
        relay = kind(source=await source_of("15", plugin), path=tmp_path / "events")
        await relay.succeeds("init")
        return relay

    return make


def second_of(first):
    return replace(first, path=first.path.with_name("billing"), name="billing")


@pytest.mark.parametrize("plugin", ["pgoutput", "wal2json"])
async def test_second_service_cannot_take_or_drop_the_slot(relay_of, plugin):
    first = await relay_of(plugin=plugin)
    await first.source.execute(CREATE_BILLING)
    await insert(first, "billing")
    await first.source.execute("CREATE PUBLICATION billing FOR TABLE billing")
    ids = [*await first.run_once(1), await insert(first)]
    second, theirs = second_of(first), BILLING | {"CDC_SLOT__PUBLICATION": "billing"}

    for command in (["init"], ["destroy", "--force", "--yes"]):
        code, out, err = await second.cdc(*command, **theirs)
        assert code == OPERATOR, out + err
    _, remedy = await second.stops(**theirs)
    await second.succeeds("init", **theirs | settings_in(remedy))

    assert [*ids, *await first.run_once(1)] == first.ids()


async def test_relay_that_lost_its_stored_position_resumes_from_its_slot(relay_of):
    relay = await relay_of(plugin="wal2json")
    await relay.run_once(1)
    relay.sidecar.unlink()
    await relay.run_once(1)
    await relay.source.execute(CREATE_BILLING)
    await insert(relay, "billing")
    waiting = await insert(relay)
    relay.sidecar.unlink()

    _, remedy = await relay.stops()
    await relay.follow(remedy)
    await relay.run_once(1)

    assert waiting in relay.ids()


async def test_second_outbox_table_does_not_keep_a_new_relay_from_a_never_used_slot(
    source_of, tmp_path
):
    """The other table is no evidence that the slot belongs to another service."""
    source = await source_of("15", "wal2json")
    await source.execute(f"{OUTBOX}; {CREATE_BILLING}")
    await source.create_slot()
    relay = FileRelay(source=source, path=tmp_path / "events")
    await insert(relay, "billing")

    assert [await insert(relay), *await relay.run_once(1)] == relay.ids()


@pytest.mark.parametrize(
    ("kind", "plugin"),
    [(FileRelay, "pgoutput"), (FileRelay, "wal2json"), (polling_relay, "pgoutput")],
)
async def test_caught_up_relay_can_move_to_another_table(relay_of, kind, plugin):
    relay = await relay_of(kind, plugin)
    ids = await relay.run_once(1)

    await relay.succeeds("init", **BILLING)
    async with relay.process(with_http=False, **BILLING) as running:
        ids.append(await insert(relay, "billing"))
        await relay.has(*ids)
        if kind is FileRelay:
            # This is what a second service sees when the first one writes again.
            ids.append(await insert(relay))
            assert await running.exited(30) == OPERATOR

    if kind is FileRelay:
        code, out, err = await relay.cdc("destroy", "--yes", **BILLING)
        assert code == OPERATOR, out + err
        assert [*ids, *await relay.run_once(1)] == relay.ids()


@pytest.mark.parametrize("kind", [FileRelay, polling_relay])
async def test_cdc_adopt_moves_a_relay_to_another_table_and_skips_unpublished_events(
    relay_of, kind
):
    relay = await relay_of(kind)
    ids = await relay.run_once(1)
    await insert(relay)

    code, _, err = await relay.cdc("init", **BILLING)
    assert code == OPERATOR, err
    await relay.follow(re.search("cdc adopt", err)[0], **BILLING)
    await relay.succeeds("init", **BILLING)
    async with relay.process(**BILLING) as running:
        await running.streaming()
        ids.append(await insert(relay, "billing"))
        await relay.has(*ids)

    assert relay.ids() == ids


@pytest.mark.slow
@pytest.mark.parametrize("plugin", ["pgoutput", "wal2json"])
async def test_relay_takes_its_position_back_from_a_second_service(relay_of, plugin):
    relay = await relay_of(plugin=plugin)
    ids = await relay.run_once(1)
    await relay.succeeds("init", **BILLING)
    async with relay.process(with_http=False, **BILLING) as second:
        ids.append(await insert(relay, "billing"))
        await relay.has(*ids)
        ids.append(await insert(relay))
        assert await second.exited(30) == OPERATOR
    await insert(relay, "billing")

    _, remedy = await relay.stops()
    assert not settings_in(remedy), "a new slot would skip the waiting event"
    await relay.follow(remedy)

    assert [*ids, *await relay.run_once(1)] == relay.ids()


@pytest.mark.parametrize("plugin", ["pgoutput", "wal2json"])
async def test_prune_keeps_rows_that_another_slot_has_not_consumed(relay_of, plugin):
    relay = await relay_of(plugin=plugin)
    other = f"{relay.source.slot}_other"
    await relay.source.execute("CREATE PUBLICATION unlike FOR TABLE outbox")
    await relay.source.value(
        "SELECT pg_create_logical_replication_slot(%s, %s)::text", other, plugin
    )

    async def prune():
        code, out, err = await relay.cdc("prune", "--keep", "0s", "--yes")
        assert code == 0, err
        return out + err, await relay.source.value("SELECT count(*) FROM outbox")

    async def has_passed_the_row():
        said, rows = await prune()
        assert rows == 1
        return other in said

    async def is_empty():
        return not (await prune())[1]

    async with relay.process():
        await relay.has(await insert(relay))
        await eventually(has_passed_the_row, 30)
        await relay.source.execute(f"SELECT pg_drop_replication_slot('{other}')")
        await eventually(is_empty, 30)


@pytest.mark.slow
async def test_recovery_from_a_shared_slot_keeps_the_other_relays_events(relay_of):
    first = await relay_of()
    second = second_of(first)
    ids = await first.run_once(1)
    ids += await second.run_once(1)
    waiting = await insert(first)
    await first.source.execute("DELETE FROM outbox WHERE id = %s", waiting)

    _, remedy = await first.stops()
    command = remedy.partition("needs this slot: ")[2]
    own = settings_in(command)
    await first.follow(f"{command} --yes", **own)
    ids += await first.run_once(1, **own)

    assert first.ids() == ids
    async with second.process():
        await second.has(waiting, ids[-1])
