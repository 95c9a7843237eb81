"""``cdc init`` with a slot that Patroni created before the publication."""

import re

import pytest

from tests.relays.to_file import FileRelay
from tests.servers.postgres import OUTBOX

pytestmark = pytest.mark.postgres

REFUSED = 3


@pytest.fixture(params=["15", "18"])
async def shop(request, source_of, tmp_path):
    """A database with another publication, and a slot with an undecodable row."""
    source = await source_of(request.param)
    await source.execute(OUTBOX)
    await source.execute("CREATE TABLE orders (id int)")
    await source.execute("CREATE PUBLICATION other FOR TABLE orders")
    await source.create_slot()
    await source.insert_event()
    return FileRelay(source=source, path=tmp_path / "events")


async def test_slot_is_advanced_if_no_other_publication_needs_it(shop):
    code, out, err = await shop.cdc("init", "--yes")

    assert code == 0, out + err
    assert await shop.run_once(1) == shop.ids()


async def test_slot_with_a_backlog_is_refused_until_it_is_dropped(shop):
    await shop.source.execute("INSERT INTO orders VALUES (1)")
    before = await shop.slot_at()

    # The second run finds the publication, as if it had been created by hand.
    for _ in range(2):
        code, out, err = await shop.cdc("init", "--yes")
        assert code == REFUSED, out + err
    assert await shop.slot_at() == before

    await shop.source.execute(re.search(r"SELECT [^;]*;", err)[0])
    code, out, err = await shop.cdc("init", "--yes")
    assert code == 0, out + err
    assert await shop.run_once(1) == shop.ids()
