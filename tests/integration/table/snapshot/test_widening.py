"""A row's transaction id is widened to 64 bits, also across a wraparound."""

import random
lazy from collections.abc import Awaitable, Callable

import pytest
from psycopg import sql

from cdc.table.catalog.xid_sql import full_xid
lazy from tests.servers.postgres import Source

MASK = (1 << 32) - 1
EDGES = [3, 750, 1 << 31, MASK - 1, MASK, MASK + 1, MASK + 4, 7 << 32, (7 << 32) + MASK]


@pytest.mark.parametrize("major", ["15", "18"])
async def test_32_bit_xid_maps_to_the_latest_64_bit_xid_up_to_snapshot_xmax(
    source_of: Callable[..., Awaitable[Source]], major: str
) -> None:
    source = await source_of(major, "pgoutput")
    chance = random.Random(20261201)  # noqa: S311 - examples, no secrets
    xmaxes = EDGES + [chance.randrange(3, 1 << 62) for _ in range(200)]
    pairs = [
        (xmin, xmax)
        for xmax in xmaxes
        for xmin in (3, 750, MASK, xmax & MASK, (xmax - 1) & MASK, (xmax + 1) & MASK)
    ]
    widened = full_xid(sql.SQL("row_xid"), sql.SQL("snapshot_xmax")).as_string(None)

    rows = await source.fetch(
        f"SELECT {widened} AS widened, row_xid::text::int8 AS xmin, snapshot_xmax"
        " FROM (SELECT x::text::xid AS row_xid, m AS snapshot_xmax"
        "         FROM unnest(%s::int8[], %s::int8[]) AS t(x, m)) AS ids",
        [xmin for xmin, _ in pairs],
        [xmax for _, xmax in pairs],
    )

    assert len(rows) == len(pairs)
    for row in rows:
        assert row["widened"] & MASK == row["xmin"]
        assert 0 <= row["snapshot_xmax"] - row["widened"] <= MASK


@pytest.mark.parametrize("major", ["15", "18"])
async def test_rows_keep_their_epoch_after_wraparound(
    source_of: Callable[..., Awaitable[Source]], major: str
) -> None:
    """The last transactions of epoch 6 and the first of epoch 7, read in epoch 7."""
    source = await source_of(major, "pgoutput")
    first = 7 << 32
    written = [first - 3, first - 1, first + 3, first + 4]
    widened = full_xid(sql.SQL("row_xid"), sql.Literal(first + 5)).as_string(None)

    rows = await source.fetch(
        f"SELECT {widened} AS xid FROM unnest(%s::text[]::xid[]) AS row_xid ORDER BY 1",
        [str(xid & MASK) for xid in written],
    )

    assert [row["xid"] for row in rows] == written
