"""In a compacted topic, a row with a copied ``txid`` is ordered by its insert."""

import json
import re

import pytest

from cdc.parking.store import MAX_SKIPPED
from tests.integration.recovery.test_compacted_topic import shop
from tests.relays.process import cdc
from tests.servers.postgres import connect

__all__ = ["shop"]

pytestmark = [pytest.mark.postgres, pytest.mark.kafka, pytest.mark.slow]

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


async def assert_left_to_operator(shop, event_id):
    """The row survives pruning and another replay; return the remedy for it."""
    before = await shop.values("k")
    report = await shop.run("replay --unproven --yes")
    await shop.prune(await shop.insert("unrelated"))
    listed = await shop.run(re.search("cdc (parked list .*)", report)[1])

    assert event_id in listed
    assert await shop.source.value(
        "SELECT count(*) FROM outbox WHERE id = %s", event_id
    )
    assert await shop.values("k") == before
    return re.search("cdc (replay --id) ID", listed)[1] + f" {event_id} --yes"


@pytest.mark.parametrize("evidence", ["seq", "time"])
@pytest.mark.parametrize("history", ["plain", "switch", "in a gap", "after a gap"])
async def test_replay_publishes_a_row_with_a_copied_txid_only_if_it_is_its_keys_newest(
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
async def test_resnapshot_publishes_a_keys_newest_row_despite_an_old_copied_txid(
    shop, evidence
):
    original, older = await shop.stream("other", "k")
    await shop.source.drop_slot()
    newest = await copy_txid(shop, original, "k")
    await leave_only(shop, evidence, older)

    await shop.run("resnapshot --yes")

    assert await shop.values("k") == [older, newest]


@pytest.mark.parametrize("shop", [PARTITIONED], ids=["partitioned"], indirect=True)
async def test_replay_does_not_mistake_an_updated_old_row_for_one_with_a_copied_txid(
    shop,
):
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
async def test_replay_omits_an_outdated_row_whose_created_at_was_moved_forward(
    shop, date, is_pruned
):
    (missed,) = await shop.skip("k")
    (newest,) = await shop.stream("k")
    if is_pruned:
        await shop.prune(newest)
    update = "UPDATE outbox SET created_at = %s WHERE id = %s"
    await shop.source.execute(update, date, missed)

    await shop.run("replay --unproven --yes")

    assert await shop.values("k") == [newest]


async def test_replay_omits_an_outdated_row_if_record_timestamps_are_in_local_time(
    shop,
):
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
async def test_row_with_a_txid_copied_from_a_gap_is_published_after_a_pending_event(
    shop, is_pruned
):
    (missed,) = await shop.skip("missed")
    await switch(shop, "polling")
    queued = await shop.insert("k")
    newest = await copy_txid(shop, missed, "k")
    if is_pruned:
        await shop.prune(queued)

    await shop.run("replay --unproven --yes")
    if is_pruned:
        # The record is dated by its poll, so the copy looks like an updated older one.
        await shop.run(await assert_left_to_operator(shop, newest))

    assert await shop.values("k") == [queued, newest]


async def test_resnapshot_leaves_the_newer_row_last_if_an_older_one_has_a_copied_txid(
    shop,
):
    original, first = await shop.stream("other", "k")
    await shop.source.drop_slot()
    await copy_txid(shop, original, "k")
    newest = await shop.insert("k")
    await copy_txid(shop, original, "sorts that txid last")

    await shop.run("resnapshot --yes")

    assert await shop.values("k") == [first, newest]


async def copy_in_an_earlier_transaction(shop):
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
    return older, newest


async def test_replay_orders_a_row_with_a_copied_txid_by_insert_not_transaction_start(
    shop,
):
    older, newest = await copy_in_an_earlier_transaction(shop)

    await shop.run("replay --unproven --yes")

    assert await shop.values("k") == [older, newest]


@pytest.mark.parametrize("history", ["prune", "switch", "prune and switch"])
async def test_row_with_a_copied_txid_is_left_to_the_operator_if_it_may_be_the_newest(
    shop, history
):
    del shop.overrides["CDC_ON_REFUSED"]
    older, newest = await copy_in_an_earlier_transaction(shop)
    if "prune" in history:
        await shop.prune(older)
    if "switch" in history:
        await switch(shop, "slot")

    preview = await shop.succeeds("replay", "--unproven", "--dry-run", "--json")
    assert json.loads(preview)["withheld"] == {"skipped": 1}
    await shop.run("replay --unproven --yes")
    await shop.run(await assert_left_to_operator(shop, newest))

    assert await shop.values("k") == [older, newest]
    await shop.prune(newest)


@pytest.mark.parametrize("resolution", ["discard", "later event"])
async def test_updated_row_with_a_copied_txid_does_not_overwrite_a_pruned_newer_value(
    shop, resolution
):
    shop.overrides["CDC_ON_REFUSED"] = "park"
    await switch(shop, "polling")
    (original,) = await shop.stream("other")
    outdated = await copy_txid(shop, original, "k")
    values = await shop.stream("k")
    await shop.prune(*values)
    await shop.source.execute("UPDATE outbox SET type = type")

    await shop.run("replay --unproven --yes")
    await assert_left_to_operator(shop, outdated)
    if resolution == "discard":
        await shop.run("parked discard --skipped --all --yes")
    else:
        values += await shop.stream("k")
    await shop.run("replay --unproven --yes")

    assert await shop.values("k") == values
    await shop.prune(outdated)


@pytest.mark.parametrize("source", ["polling", "slot"])
async def test_later_of_two_rows_with_copied_txids_stays_last_whatever_the_txids(
    shop, source
):
    await switch(shop, "polling")
    one, other = await shop.stream("one", "other")
    await copy_txid(shop, one, "k")
    newest = await copy_txid(shop, other, "k")
    await copy_txid(shop, one, "sorts that txid last")
    if source == "slot":
        await switch(shop, "slot")

    await shop.run("replay --unproven --yes")

    assert (await shop.values("k"))[-1] == newest


async def test_clone_of_a_keys_last_row_is_left_to_the_operator(shop):
    """The clone has the same ``txid``, ``seq`` and time, so their order is unknown."""
    await switch(shop, "polling")
    await shop.stream("k")
    columns = "aggregatetype, aggregateid, type, txid, seq, created_at"
    clone = await shop.source.value(
        f"INSERT INTO outbox ({columns}) OVERRIDING SYSTEM VALUE"
        f" SELECT {columns} FROM outbox WHERE aggregateid = 'k' RETURNING id::text"
    )

    await assert_left_to_operator(shop, clone)


async def test_replay_stops_if_it_cannot_record_a_row_that_it_leaves_to_the_operator(
    shop,
):
    # Kafka refuses a topic whose name differs from another only in "." and "_".
    await shop.topics.create(f"{shop.topic}_parked", partitions=1)
    older, newest = await copy_in_an_earlier_transaction(shop)
    await shop.prune(older)

    await shop.run("replay --unproven --yes", 4)
    await shop.prune(await shop.insert("unrelated"))
    shop.overrides["CDC_KAFKA__PARKED_TOPIC"] += "2"

    await assert_left_to_operator(shop, newest)


async def test_rows_left_to_the_operator_take_several_replays_if_too_many_to_record(
    shop, tmp_path
):
    await switch(shop, "polling")
    keys, ids = MAX_SKIPPED + 50, tmp_path / "ids"
    for kind, txid in ("old", "pg_current_xact_id()"), ("copy", "'3'"):
        await shop.source.execute(
            "INSERT INTO outbox (aggregatetype, aggregateid, type, txid)"
            f" SELECT %s, n, %s, {txid} FROM generate_series(1, {keys}) n",
            shop.topic,
            kind,
        )
    await shop.stream()
    await shop.source.execute("DELETE FROM outbox WHERE type = 'old'")

    for is_last in False, True:
        # Judging 10,000 rows can outlast the default deadline beside other workers.
        replay = "replay", "--unproven", "--yes"
        found, _, err = await cdc(*replay, settings=shop.settings(), deadline_s=120)
        assert (found, "cannot be recorded" in err) == (4, not is_last), err
        listed = await shop.succeeds("parked", "list", "--skipped", "--json")
        ids.write_text("\n".join(one["id"] for one in json.loads(listed)))
        await shop.run(f"replay --ids-from {ids} --yes")

    records = await shop.topics.read_to_end(shop.topic)
    assert sum(("type", b"copy") in one.headers for one in records) == keys


@pytest.mark.parametrize("change", ["type = type", "txid = '0'"])
async def test_replay_omits_an_updated_outdated_row_even_without_a_time_column(
    shop, change
):
    await shop.source.execute("ALTER TABLE outbox DROP created_at")
    (missed,) = await shop.skip("k")
    await switch(shop, "polling")
    (newest,) = await shop.stream("k")
    await shop.source.execute("DELETE FROM outbox WHERE id = %s", newest)
    await shop.source.execute(f"UPDATE outbox SET {change} WHERE id = %s", missed)

    report = await shop.succeeds("replay", "--unproven", "--yes", "--json")

    assert json.loads(report)["withheld"] == {}
    assert await shop.values("k") == [newest]


async def copy_during_an_outage(shop):
    """Copy an old row's txid, seq and time, for a key whose last row is gone."""
    original, older = await shop.stream("other", "k")
    await shop.source.execute("DELETE FROM outbox WHERE id = %s", older)
    await shop.stream()
    await shop.source.drop_slot()
    columns = "aggregatetype, type, txid, seq, created_at"
    return older, await shop.source.value(
        f"INSERT INTO outbox (aggregateid, {columns})"
        f" SELECT 'k', {columns} FROM outbox WHERE id = %s RETURNING id::text",
        original,
    )


@pytest.mark.parametrize("recovery", ["resnapshot", "accepted gap"])
async def test_row_with_a_copied_txid_is_kept_if_it_looks_like_an_updated_old_row(
    shop, recovery
):
    older, newest = await copy_during_an_outage(shop)

    if recovery == "resnapshot":
        await shop.run("resnapshot --yes")
    else:
        await shop.accept_gap()
    await shop.run(await assert_left_to_operator(shop, newest))

    assert await shop.values("k") == [older, newest]


async def test_replay_omits_a_missed_row_with_a_copied_txid_if_its_key_has_a_newer_one(
    shop,
):
    older, _ = await copy_during_an_outage(shop)
    await shop.accept_gap()
    (newest,) = await shop.stream("k")
    await shop.prune(newest)

    report = await shop.succeeds("replay", "--unproven", "--yes", "--json")

    assert json.loads(report)["withheld"] == {}
    assert await shop.values("k") == [older, newest]


async def test_replay_does_not_resend_an_updated_row_that_was_published_before_the_gap(
    shop,
):
    old, newest = await shop.stream("k", "k")
    await shop.skip("missed")
    await shop.lose_record_of(old)
    await shop.prune(newest)

    await shop.run("replay --unproven --yes")

    assert await shop.values("k") == [old, newest]


async def test_resnapshot_leaves_a_row_to_the_operator_if_its_seq_and_time_disagree(
    shop,
):
    """The row has a copied ``txid``, an old ``seq`` and a new ``created_at``."""
    original, _ = await shop.stream("other", "k")
    await shop.source.drop_slot()
    copy = await copy_txid(shop, original, "k")
    await shop.source.execute("UPDATE outbox SET seq = 1 WHERE id = %s", copy)

    await shop.run("resnapshot --yes")

    await assert_left_to_operator(shop, copy)


async def test_resnapshot_neither_resends_nor_skips_rows_if_the_id_column_is_replaced(
    shop,
):
    values = await shop.stream("k", "k")
    await shop.source.drop_slot()
    await shop.source.execute("ALTER TABLE outbox DROP id, ADD id bigserial")

    await shop.run("resnapshot --yes")

    assert not json.loads(await shop.succeeds("parked", "list", "--skipped", "--json"))
    assert await shop.values("k") == values


async def test_updated_row_does_not_overwrite_a_transaction_that_began_earlier(shop):
    insert = "INSERT INTO outbox VALUES (DEFAULT, %s, 'k', 't') RETURNING id::text"
    async with await connect(shop.source.dsn) as slow, slow.transaction():
        await slow.execute("SELECT pg_current_xact_id()")
        old = await shop.insert("k")
        newest = (await (await slow.execute(insert, [shop.topic])).fetchone())["id"]
    await shop.stream()
    await shop.source.drop_slot()
    await shop.lose_record_of(old)

    await shop.run("resnapshot --yes")

    assert await shop.values("k") == [old, newest]


@pytest.mark.parametrize("history", ["resnapshot", "accepted gap", "polling"])
async def test_clone_of_an_older_row_is_left_to_the_operator_who_can_publish_it(
    shop, history
):
    values = await shop.stream("k", "k")
    await (switch(shop, history) if history == "polling" else shop.source.drop_slot())
    columns = "aggregatetype, aggregateid, type, txid, seq, created_at"
    clone = await shop.source.value(
        f"INSERT INTO outbox ({columns})"
        f" SELECT {columns} FROM outbox WHERE id = %s RETURNING id::text",
        values[0],
    )

    if history == "resnapshot":
        await shop.run("resnapshot --yes")
    else:
        await (shop.stream() if history == "polling" else shop.accept_gap())
    await shop.run(await assert_left_to_operator(shop, clone))

    assert await shop.values("k") == [*values, clone]
