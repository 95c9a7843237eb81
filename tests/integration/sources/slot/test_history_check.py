"""Verifying a stored horizon on a server without the help of a stream."""

import time
from dataclasses import replace
lazy from collections.abc import Awaitable, Callable

import pytest
from pydantic import SecretStr

from cdc.position import Identity, LastTransaction, Position, TransactionSample
from cdc.sources.slot.verification.history_check import check_horizon
from tests.relays.in_process import relay_source
from walferry_base.lsn import Lsn
from walferry_base.postgres import Target, connect
lazy from tests.servers.postgres import Source

pytestmark = pytest.mark.postgres

OUTBOX = """
CREATE TABLE outbox (
    id text PRIMARY KEY DEFAULT gen_random_uuid(), aggregatetype text,
    aggregateid text, type text, payload jsonb, headers jsonb, {}
)
"""
INSERT = (
    "INSERT INTO outbox (aggregatetype, aggregateid, type) VALUES ('o', 'k', 't')"
    " RETURNING id, xmin::text::int8 AS xid"
)
ANOTHER_PROCESS = 1
THIS_PROCESS = 2


class Case:
    """An outbox, and a position whose horizon is past all of its rows."""

    def __init__(self, source: Source) -> None:
        self.source = source
        self.position = Position(
            name="relay",
            term=1,
            epoch=0,
            end_lsn=Lsn(300),
            identity=Identity(
                system_id="1",
                timeline=1,
                database=source.database,
                slot=source.slot,
                plugin=source.plugin,
                server_started_us=THIS_PROCESS,
            ),
        )

    async def passed(
        self, *, at_ms: float, last_transaction: LastTransaction | None = None
    ) -> None:
        """Record a sample of all transactions so far, dated ``at_ms``."""
        newest = int(await self.source.value("SELECT pg_current_xact_id()::text"))
        samples = (
            TransactionSample(3, 3, Lsn(100), round(at_ms)),
            TransactionSample(newest, newest, Lsn(250), round(at_ms)),
        )
        self.position = replace(
            self.position, last_transaction=last_transaction
        ).with_coverage(horizon=newest, samples=samples)

    async def judged(
        self, *, started_us: int = ANOTHER_PROCESS
    ) -> tuple[Position, str]:
        relay = relay_source(self.source)
        async with await connect(Target(dsn=SecretStr(self.source.dsn))) as connection:
            return await check_horizon(
                connection, self.position, relay, started_us=started_us
            )


@pytest.fixture
async def case_of(
    source_of: Callable[..., Awaitable[Source]],
) -> Callable[..., Awaitable[Case]]:
    async def make(time_column: str = "created_at timestamptz DEFAULT now()") -> Case:
        source = await source_of()
        await source.create_outbox(OUTBOX.format(time_column))
        return Case(source)

    return make


def now_ms() -> float:
    return time.time() * 1000


async def test_rows_older_than_the_last_checkpoint_are_not_mistaken_for_a_restore(
    case_of: Callable[..., Awaitable[Case]],
) -> None:
    case = await case_of()
    await case.source.execute(INSERT)
    await case.passed(at_ms=now_ms())
    assert await case.judged() == (case.position, "")


async def test_row_newer_than_the_last_xid_sample_reveals_diverged_history(
    case_of: Callable[..., Awaitable[Case]],
) -> None:
    """On our history, all transactions below the horizon had ended by then."""
    case = await case_of()
    await case.source.execute(INSERT)
    await case.passed(at_ms=now_ms() - 60_000)
    _position, doubt = await case.judged()
    assert "1 row was" in doubt
    assert "history has diverged" in doubt


async def test_immediate_restore_is_detected(
    case_of: Callable[..., Awaitable[Case]],
) -> None:
    """A server's own writes cannot predate its start."""
    case = await case_of()
    started_ms = now_ms()
    await case.source.execute(INSERT)
    await case.passed(at_ms=started_ms - 1)
    _position, doubt = await case.judged(started_us=round(started_ms * 1000))
    assert "history has diverged" in doubt


@pytest.mark.parametrize(
    "column",
    [
        "made_at timestamptz DEFAULT now()",
        "created_at timestamp DEFAULT now()",
        "created_at timestamptz",
        "created_at timestamptz DEFAULT 'infinity'",
        "created_at timestamptz DEFAULT '-infinity'",
    ],
)
async def test_row_without_a_timestamp_cannot_verify_the_history(
    case_of: Callable[..., Awaitable[Case]], column: str
) -> None:
    case = await case_of(column)
    await case.source.execute(INSERT)
    await case.passed(at_ms=now_ms())
    _position, doubt = await case.judged()
    assert "1 row has no usable timestamp" in doubt

    # The history cannot have changed if the server process is still the same.
    assert await case.judged(started_us=THIS_PROCESS) == (case.position, "")


async def test_row_of_the_last_event_verifies_the_history_up_to_that_event(
    case_of: Callable[..., Awaitable[Case]],
) -> None:
    """The histories may diverge after that event, so a later horizon is not used."""
    case = await case_of("made_at timestamptz")
    (row,) = await case.source.fetch(INSERT)
    await case.source.execute(INSERT)
    last_transaction = LastTransaction(Lsn(200), row["xid"], 0, row["id"])
    await case.passed(at_ms=now_ms(), last_transaction=last_transaction)

    position, doubt = await case.judged()

    assert doubt == ""
    assert position.coverage.horizon == row["xid"] + 1
    assert [one.lsn for one in position.coverage.samples] == [Lsn(100)]


async def test_row_with_a_numeric_id_cannot_verify_the_history(
    case_of: Callable[..., Awaitable[Case]],
) -> None:
    case = await case_of("made_at timestamptz")
    (row,) = await case.source.fetch(INSERT)
    await case.source.execute("UPDATE outbox SET id = '7'")
    last_transaction = LastTransaction(Lsn(200), row["xid"], 0, "7")
    await case.passed(at_ms=now_ms(), last_transaction=last_transaction)
    assert "cannot verify that" in (await case.judged())[1]


async def test_no_restore_is_suspected_if_there_are_no_older_rows(
    case_of: Callable[..., Awaitable[Case]],
) -> None:
    case = await case_of("made_at timestamptz")
    await case.passed(at_ms=now_ms())
    await case.source.execute(INSERT)
    assert await case.judged() == (case.position, "")
