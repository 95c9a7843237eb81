"""In a compacted topic, a row with a copied ``txid`` is ordered by its insert."""

import pytest

from tests.integration.recovery.test_compacted_topic import shop
from tests.servers.postgres import connect

__all__ = ["shop"]

pytestmark = [pytest.mark.postgres, pytest.mark.kafka]

PARTITIONED = """ PARTITION BY LIST (type);
CREATE TABLE outbox_default PARTITION OF outbox DEFAULT
"""


async def switch(shop, source):
    await shop.run(f"switch {source} --yes")
    shop.overrides["CDC_SOURCE"] = source


async def copy_txid(shop, original, key):
    return await shop.source.value(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, txid)"
        " SELECT aggregatetype, %s, type, txid FROM outbox WHERE id = %s"
        " RETURNING id::text",
        key,
        original,
    )


async def leave_only(shop, evidence, *published):
    """Remove the other evidence of how a copy and these events are ordered."""
    if evidence == "seq":
        await shop.source.execute("ALTER TABLE outbox DROP created_at")
    else:
        delete = "DELETE FROM outbox WHERE id::text = ANY (%s)"
        await shop.source.execute(delete, list(published))


@pytest.mark.parametrize("evidence", ["seq", "time"])
@pytest.mark.parametrize("history", ["plain", "switch", "in a gap", "after a gap"])
async def test_replay_publishes_a_copy_only_if_it_is_the_newest(
    shop, history, evidence
):
    missed = await shop.skip("missed") if "gap" in history else []
    await switch(shop, "polling")
    original, older = await shop.stream("other", "k")
    original = missed[0] if history == "in a gap" else original
    newest = await copy_txid(shop, original, "k")
    await copy_txid(shop, original, "outdated")
    (later,) = await shop.stream("outdated")
    if history == "switch":
        await switch(shop, "slot")
    await leave_only(shop, evidence, older, later)

    await shop.run("replay --unproven --yes")

    assert await shop.values("k") == [older, newest]
    assert await shop.values("outdated") == [later]


@pytest.mark.parametrize("evidence", ["seq", "time"])
async def test_resnapshot_publishes_a_copy_of_a_txid_older_than_its_key(shop, evidence):
    original, older = await shop.stream("other", "k")
    await shop.source.drop_slot()
    newest = await copy_txid(shop, original, "k")
    await leave_only(shop, evidence, older)

    await shop.run("resnapshot --yes")

    assert await shop.values("k") == [older, newest]


@pytest.mark.parametrize("shop", [PARTITIONED], ids=["partitioned"], indirect=True)
async def test_updated_row_in_a_gap_is_not_replayed_as_a_copy(shop):
    await switch(shop, "polling")
    await shop.source.execute("CREATE TABLE loaded (LIKE outbox INCLUDING DEFAULTS)")
    missed = await shop.source.value(
        "INSERT INTO loaded (aggregatetype, aggregateid, type)"
        " VALUES (%s, 'k', 'loaded') RETURNING id::text",
        shop.topic,
    )
    await shop.stream()
    await shop.source.execute(
        "ALTER TABLE outbox ATTACH PARTITION loaded FOR VALUES IN ('loaded')"
    )
    await shop.stream()
    (newest,) = await shop.stream("k")
    await shop.prune(newest)
    (original,) = await shop.stream("other")
    await shop.source.execute("UPDATE outbox SET type = type WHERE id = %s", missed)
    copy = await copy_txid(shop, original, "copy")

    await shop.run("replay --unproven --yes")

    assert await shop.values("k") == [newest]
    assert await shop.values("copy") == [copy]


@pytest.mark.parametrize(
    ("date", "is_pruned"), [("now", False), ("now", True), ("infinity", True)]
)
async def test_postdated_row_in_a_gap_does_not_pass_for_a_copy(shop, date, is_pruned):
    (missed,) = await shop.skip("k")
    (newest,) = await shop.stream("k")
    if is_pruned:
        await shop.prune(newest)
    update = "UPDATE outbox SET created_at = %s WHERE id = %s"
    await shop.source.execute(update, date, missed)

    await shop.run("replay --unproven --yes")

    assert await shop.values("k") == [newest]


async def test_local_time_as_record_timestamp_does_not_make_a_row_newer(shop):
    await shop.source.execute(
        "TRUNCATE outbox; ALTER TABLE outbox ALTER created_at TYPE timestamp,"
        " ALTER created_at SET DEFAULT now() AT TIME ZONE 'America/New_York'"
    )
    shop.overrides["CDC_OUTBOX__COLUMNS__TIMESTAMP"] = "created_at"
    shop.overrides["CDC_RETENTION__TIME_ZONE"] = "America/New_York"
    await shop.skip("k")
    (newest,) = await shop.stream("k")
    await shop.prune(newest)
    await shop.source.execute("UPDATE outbox SET type = type")

    await shop.run("replay --unproven --yes")

    assert await shop.values("k") == [newest]


async def test_restarted_sequence_does_not_make_an_updated_row_newer(shop):
    await shop.skip("k")
    await shop.source.execute("ALTER TABLE outbox ALTER seq RESTART")
    (newest,) = await shop.stream("k")
    await shop.source.execute("UPDATE outbox SET type = type")

    await shop.run("replay --unproven --yes")

    assert await shop.values("k") == [newest]


@pytest.mark.parametrize("is_pruned", [False, True])
async def test_copy_of_a_gaps_txid_follows_an_event_that_was_queued(shop, is_pruned):
    (missed,) = await shop.skip("missed")
    await switch(shop, "polling")
    queued = await shop.insert("k")
    newest = await copy_txid(shop, missed, "k")
    if is_pruned:
        await shop.prune(queued)

    await shop.run("replay --unproven --yes")

    assert await shop.values("k") == [queued, newest]


async def test_copy_does_not_overwrite_a_newer_row_of_the_same_resnapshot(shop):
    original, first = await shop.stream("other", "k")
    await shop.source.drop_slot()
    await copy_txid(shop, original, "k")
    newest = await shop.insert("k")
    await copy_txid(shop, original, "sorts that txid last")

    await shop.run("resnapshot --yes")

    assert await shop.values("k") == [first, newest]


async def test_copy_by_a_transaction_that_began_earlier_is_the_newest(shop):
    await switch(shop, "polling")
    await shop.stream()
    async with await connect(shop.source.dsn) as slow, slow.transaction():
        await slow.execute("SELECT pg_current_xact_id()")
        older = await shop.insert("k")
        cursor = await slow.execute(
            "INSERT INTO outbox (aggregatetype, aggregateid, type, txid)"
            " SELECT aggregatetype, 'k', type, txid FROM outbox ORDER BY seq LIMIT 1"
            " RETURNING id::text"
        )
        newest = (await cursor.fetchone())["id"]
    await shop.stream()

    await shop.run("replay --unproven --yes")

    assert await shop.values("k") == [older, newest]
