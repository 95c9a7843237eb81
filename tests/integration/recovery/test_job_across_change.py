"""A transaction that spans a change of the publication is neither lost nor disruptive.

Postgres sends its earlier rows or not, depending on what it has decoded before.
"""

import asyncio

import pytest

from tests.integration.recovery import test_kept_slot
from tests.integration.recovery.test_changed_publication import RETENTION
from tests.integration.recovery.test_kept_slot import (
    ADD,
    REMOVE,
    SERIAL,
    emit,
    transaction,
)
from tests.integration.recovery.test_recover import delivered
from tests.integration.table.snapshot.test_epoch_wrap import set_next_transaction
from tests.relays.to_file import FileRelay
from tests.servers.postgres import OUTBOX
from tests.versions import with_oldest_and_newest

pytestmark = pytest.mark.postgres

shop = test_kept_slot.shop

GET_ID = "SELECT pg_current_xact_id()"
BORROWED = f"""
{SERIAL}; ALTER TABLE outbox RENAME TO retired;
CREATE TABLE outbox (LIKE retired INCLUDING ALL)
"""


async def start(shop, table=None):
    if table:
        await shop.source.execute(table)
    await shop.succeeds("init", "--yes", CDC_SNAPSHOT="never")
    await delivered(shop)


async def recovered(shop):
    """Recover, and return the ids in the order of their first arrival."""
    assert "The slot is kept" in await shop.succeeds("recover", "--yes")
    later = await shop.run_once(1)
    return [one for one in dict.fromkeys(shop.ids()) if one not in later]


@pytest.mark.parametrize("version", with_oldest_and_newest("18"))
@pytest.mark.parametrize("oldest", ["job", "migration", "request"])
async def test_rows_of_a_job_are_not_left_to_the_slot(
    source_of, tmp_path, version, oldest
):
    """A relay that reconnects between the two commits would not get the job's row."""
    source = await source_of(version)
    shop = FileRelay(source=source, path=tmp_path / "events", overrides=RETENTION)
    await start(shop)
    await source.execute(REMOVE)
    async with transaction(source) as job, transaction(source) as request:
        async with transaction(source) as migration:
            parties = {"job": job, "migration": migration, "request": request}
            await parties[oldest].execute(GET_ID)
            omitted = await emit(job, key="job")
            await migration.execute(ADD)
        later = await emit(request)

    await shop.succeeds("recover", "--yes")

    assert shop.ids() == [omitted]
    await shop.run_once(1)
    assert shop.ids().count(later) == 1


@pytest.mark.parametrize("table", [None, SERIAL, OUTBOX], ids=["seq", "serial", "bare"])
async def test_job_with_savepoints_does_not_reorder_other_keys(shop, table):
    source = shop.source
    await start(shop, table)
    async with transaction(source, "SAVEPOINT step") as job:
        own = [await emit(job, key="job")]
        await source.execute(REMOVE)
        await job.execute("RELEASE step; SAVEPOINT step")
        own.append(await emit(job, key="job"))
        ids = [await source.insert_event()]
        await source.execute(ADD)
        ids.append(await source.insert_event())

    arrived = await recovered(shop)

    assert [one for one in arrived if one not in own] == ids
    assert [one for one in arrived if one in own] == own


async def test_same_key_in_another_topic_does_not_reorder_other_keys(shop):
    source = shop.source
    await start(shop)
    async with transaction(source) as job:
        await job.execute(
            "INSERT INTO outbox (aggregatetype, aggregateid, type)"
            " VALUES ('product', '3', 'Imported')"
        )
        await source.execute(REMOVE)
        await source.insert_event("order", "3")
        ids = [await source.insert_event("order", "7")]
        await source.execute(ADD)
        ids.append(await source.insert_event("order", "7"))

    assert [one for one in await recovered(shop) if one in ids] == ids


@pytest.mark.parametrize("table", [BORROWED, OUTBOX], ids=["borrowed", "bare"])
async def test_early_id_of_a_job_that_emits_after_the_change_reorders_nothing(
    shop, table
):
    source = shop.source
    await start(shop, table)
    async with transaction(source, GET_ID) as job:
        await source.execute(REMOVE)
        ids = [await source.insert_event()]
        await source.execute(ADD)
        ids += [await source.insert_event(), await emit(job)]

    assert await recovered(shop) == ids


async def test_sequence_that_another_table_owns_orders_the_rows(shop):
    source = shop.source
    await start(shop, BORROWED)
    async with transaction(source, GET_ID) as slow:
        ids = [await source.insert_event()]
        await source.execute(REMOVE)
        ids.append(await emit(slow))
        await source.execute(ADD)

    assert await recovered(shop) == ids


@pytest.mark.slow
async def test_job_is_recognized_past_four_billion_transactions(
    source_of, private_postgres, tmp_path
):
    """Streaming the job first would put its last event ahead of the omitted one."""
    server = private_postgres("18")
    await asyncio.to_thread(set_next_transaction, server)
    source = await source_of("18", server=server)
    shop = FileRelay(source=source, path=tmp_path / "events", overrides=RETENTION)
    await start(shop)
    async with transaction(source) as job:
        await emit(job, key="job")
        await source.execute(REMOVE)
        await emit(job, key="job")
        ids = [await source.insert_event()]
        await source.execute(ADD)
        ids.append(await emit(job))

    assert [one for one in await recovered(shop) if one in ids] == ids
