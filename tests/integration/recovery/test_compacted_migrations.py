"""Migrations leave each key's newest value last in a compacted topic."""

import pytest

from tests.integration.recovery.test_compacted_histories import REWRITE, overlap
from tests.integration.recovery.test_compacted_topic import shop
from tests.relays.to_file import accepted_gap

__all__ = ["shop"]

pytestmark = [pytest.mark.postgres, pytest.mark.kafka]

CREATE = "CREATE TABLE rebuilt (LIKE outbox INCLUDING ALL);"
COPY = "INSERT INTO rebuilt SELECT * FROM outbox;"
CONTINUE_SEQ = "ALTER TABLE rebuilt ALTER seq RESTART 1000;"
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
async def test_value_in_a_rebuilt_table_follows_that_of_the_old_one(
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


@pytest.mark.parametrize("change", ["UPDATE outbox SET type = type", REWRITE])
async def test_changed_row_does_not_overwrite_a_transaction_that_outlasted_it(
    shop, change
):
    older, newest = await overlap(shop, "plain", newest_first=True)
    await shop.stream()
    await shop.lose_record_of(older)
    await shop.source.drop_slot()
    await shop.source.execute(change)

    await shop.run("resnapshot --yes")

    assert await shop.values("k") == [older, newest]
