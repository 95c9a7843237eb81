"""Migrations leave each key's newest value last in a compacted topic."""

import json

import pytest

from tests.integration.recovery.test_compacted_histories import REWRITE, insert, overlap
from tests.integration.recovery.test_compacted_topic import shop
from tests.relays.to_file import accepted_gap
from tests.servers.postgres import connect

__all__ = ["shop"]

pytestmark = [pytest.mark.postgres, pytest.mark.kafka, pytest.mark.slow]

CREATE = "CREATE TABLE rebuilt (LIKE outbox INCLUDING ALL);"
UPDATE_LATER_SEQ = """
UPDATE outbox SET type = type
 WHERE seq = (SELECT max(seq) FROM outbox WHERE aggregateid = 'k')
"""
COPY = "INSERT INTO rebuilt SELECT * FROM outbox;"
CONTINUE_SEQ = "ALTER TABLE rebuilt ALTER seq RESTART 1000;"
RESTART = "ALTER TABLE outbox ALTER seq RESTART"
SWAP = "ALTER TABLE outbox RENAME TO retired; ALTER TABLE rebuilt RENAME TO outbox;"


@pytest.mark.parametrize("older_is", ["waiting", "published"])
@pytest.mark.parametrize(
    "script",
    [
        pytest.param(CREATE + SWAP, id="empty"),
        pytest.param(CREATE + COPY + CONTINUE_SEQ + SWAP, id="copied"),
        pytest.param(CREATE + COPY + SWAP, id="seq restarts"),
    ],
)
async def test_row_in_a_rebuilt_table_is_published_after_its_keys_row_in_the_old_one(
    shop, script, older_is
):
    older = await shop.insert("k")
    if older_is == "published":
        await shop.stream()
    await shop.source.execute(script)
    newest = await shop.insert("k")

    await shop.run("init")
    await shop.run(f"adopt --accept-gap {accepted_gap(await shop.run('run', 4))}")
    await shop.run("replay --unproven --yes")
    await shop.stream()

    assert await shop.values("k") == [older, newest]


@pytest.mark.parametrize("change", [UPDATE_LATER_SEQ, REWRITE])
async def test_changed_row_does_not_overwrite_an_overlapping_one_that_committed_later(
    shop, change
):
    older, newest = await overlap(shop, "plain", newest_first=True)
    await shop.stream()
    await shop.lose_record_of(older)
    await shop.source.drop_slot()
    await shop.source.execute(change)

    await shop.run("resnapshot --yes")

    assert await shop.values("k") == [older, newest]


@pytest.mark.parametrize("recovery", ["resnapshot", "replay --unproven"])
async def test_updated_row_does_not_overwrite_a_newer_row_of_an_older_transaction(
    shop, recovery
):
    """The newer row has the lower txid and the earlier time."""
    async with await connect(shop.source.dsn) as slow, slow.transaction():
        await slow.execute("SELECT pg_current_xact_id(), pg_sleep(0.01)")
        older = await shop.insert("k")
        newest = await insert(slow, shop, "k")
    await shop.stream()
    await shop.lose_record_of(older)
    await shop.source.drop_slot()
    if recovery != "resnapshot":
        await shop.accept_gap()
    await shop.source.execute("UPDATE outbox SET type = type WHERE id <> %s", newest)

    await shop.run(f"{recovery} --yes")

    assert await shop.values("k") == [older, newest]
    assert (
        json.loads(await shop.succeeds("parked", "list", "--skipped", "--json")) == []
    )


@pytest.mark.parametrize("restart", ["before", "between"])
async def test_key_whose_order_a_restart_puts_in_doubt_is_kept_for_the_operator(
    shop, restart
):
    """The newest value has the lower txid, by which the rows are then sorted."""
    await shop.stream("other")
    await shop.source.drop_slot()
    calm = [await shop.insert("calm") for _ in range(3)]
    if restart == "before":
        await shop.source.execute(RESTART)
    async with await connect(shop.source.dsn) as slow, slow.transaction():
        await slow.execute("SELECT pg_current_xact_id()")
        older = await shop.insert("k")
        if restart == "between":
            await shop.source.execute(RESTART)
        newest = await insert(slow, shop, "k")
    for _ in range(2):
        await shop.insert("other key")

    await shop.run("resnapshot --yes")

    skipped = json.loads(await shop.succeeds("parked", "list", "--skipped", "--json"))
    assert await shop.values("calm") == calm
    assert await shop.values("k") == [newest]
    assert [one["id"] for one in skipped] == [older]
