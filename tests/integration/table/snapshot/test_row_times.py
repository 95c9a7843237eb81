"""An event from the table has its row's time, and in doubt the latest possible one."""

import asyncio
from datetime import datetime

import pytest

from cdc.outbox import Columns
from cdc.parking.log import RejectedEvent
from tests.integration.table.snapshot.snapshots import replayed
from tests.relays.in_process import relay_source

pytestmark = pytest.mark.postgres

NOON = "2026-01-31T12:00:00.000001Z"
DENVER = "timestamp DEFAULT (now() AT TIME ZONE 'America/Denver')"


async def create(source, column):
    await source.create_outbox(
        "CREATE TABLE public.outbox (id bigint PRIMARY KEY, aggregatetype text,"
        f" aggregateid text, type text, payload text, headers json, {column})"
    )


def times(events):
    return [dict(event.headers).get("cdc.created", b"").decode() for event in events]


@pytest.mark.parametrize(
    ("column", "expected"),
    [
        ("timestamptz", {"2026-01-31 13:00:00.000001+01": NOON, "infinity": ""}),
        ("timestamptz", {"epoch": "", "0001-01-01": "", "20000-01-01": "", None: ""}),
        # The second time occurs twice, as daylight saving time ends.
        (DENVER, {"2026-01-31 05:00:00.000001": NOON}),
        (DENVER, {"2026-11-01 01:30": "2026-11-01T08:30:00.000000Z"}),
        ("timestamp", {"2026-01-31 00:00:00.000001": NOON, "294276-12-31": ""}),
        ("date", {"2026-01-30": "2026-01-31T12:00:00.000000Z", "infinity": ""}),
        ("bigint", {"1769860800000": ""}),
    ],
)
async def test_time_column_dates_an_event(source_of, column, expected):
    source = await source_of("18", "pgoutput")
    await create(source, f"created_at {column}")
    for number, value in enumerate(expected):
        time = "NULL" if value is None else f"'{value}'"
        await source.execute(
            f"INSERT INTO outbox VALUES ({number}, 'a', 'k', 't', '', NULL, {time})"
        )

    events = await replayed(relay_source(source))

    assert sorted(times(events)) == sorted(expected.values())


async def test_unusual_and_rejected_rows_have_their_time_too(source_of):
    source = await source_of("18", "pgoutput")
    await create(source, f"created_at timestamptz DEFAULT '{NOON}'")
    await source.execute(
        "INSERT INTO outbox VALUES (1, 'a', 'k', 't', '', NULL),"
        """ (2, 'a', 'k', 't', '', '{"a": {"b": "\\u00e9"}}'),"""
        " (3, 'a', 'k', 't', '', '[1]')"
    )

    events = await replayed(relay_source(source, columns=Columns(headers=("headers",))))

    assert times(events) == [NOON] * 3
    assert isinstance(events[2], RejectedEvent)


async def test_commit_time_dates_only_a_row_without_its_own(
    private_postgres, source_of
):
    settings = {"track_commit_timestamp": "on"}
    server = await asyncio.to_thread(private_postgres, "18", settings=settings)
    source = await source_of(server=server)
    await create(source, "created_at timestamptz")
    await source.execute(
        f"INSERT INTO outbox VALUES (1, 'a', 'k', 't', '', NULL, '{NOON}'),"
        " (2, 'a', 'k', 't', '', NULL, NULL)"
    )
    committed = await source.value(
        "SELECT pg_xact_commit_timestamp(xmin) FROM outbox LIMIT 1"
    )

    own, other = times(await replayed(relay_source(source)))

    assert (own, datetime.fromisoformat(other)) == (NOON, committed)
