"""Searches for some aggregates' events, and erases them in a safe order.

Delayed events go first, before they can become due. The outbox rows go last, because
they tell whose the copies are. A run that is killed therefore leaves all that the next
one needs.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final, NamedTuple

from cdc.app.erasure.inboxes import Inboxes
from cdc.app.erasure.outboxes import Outboxes, Row
from cdc.app.erasure.ownership import Copy, Place
from cdc.app.erasure.report import Found
from cdc.app.parked import ParkedEvents
from cdc.app.status import probe_of
from cdc.audit.verdicts import Verdict
from cdc.errors import Undelivered
from cdc.parking.entry import Outcome
from cdc.parking.load import load_outcomes
from cdc.parking.log import ParkedLog
from cdc.parking.outcomes import Outcomes
from cdc.relay.lock import lock_holder
from cdc.retention.other_relays import OtherRelay, other_relays
from cdc.table.catalog.tables import read_tables
from cdc.wiring import relay_of, sink_of
from slots.catalog.synchronous import require_commit
from walferry_base.postgres import (
    SCAN_LIMIT_S,
    Connection,
    Target,
    connect,
    statement_limit,
)
from walferry_base.text import counted, shell_command
lazy from cdc.outbox import TableName
lazy from cdc.position import Position
lazy from cdc.settings import Settings

_LOCK_LIMIT_S: Final = 30.0
"""Long enough for a handler that is retrying one of the stored events."""

_PENDING_S: Final = 30.0
"""A running relay's stored position shows a published event a few seconds late.

An idle server adds up to 15 s, because it is slow to flush the WAL of a rollback.
"""

_POLL_S: Final = 1.0
_DISCARD_S: Final = 30.0


class Request(NamedTuple):
    """Aggregates of one type, and the databases of their consumers."""

    aggregate_type: str
    keys: Sequence[str]
    inboxes: Sequence[Target]


async def search(settings: Settings, request: Request) -> Found:
    """Return what :func:`erase` would delete, and whether it may. Changes nothing."""
    async with _connected(settings, request) as erasure:
        return await erasure.search()


async def erase(settings: Settings, request: Request, found: Found) -> Found:
    """Erase the result of a search that has no refusal; return what was erased.

    Raises Undelivered if it cannot finish, and then may have erased a part.
    """
    async with _connected(settings, request) as erasure:
        return await erasure.erase(found)


@asynccontextmanager
async def _connected(settings: Settings, request: Request) -> AsyncIterator[_Erasure]:
    async with AsyncExitStack() as stack:
        connections = []
        for target in (relay_of(settings).target, *request.inboxes):
            connection = await stack.enter_async_context(await connect(target))
            limit = statement_limit(connection, SCAN_LIMIT_S, lock_s=_LOCK_LIMIT_S)
            await stack.enter_async_context(limit)
            connections.append(connection)
        source, *others = connections
        inboxes = [await Inboxes.describe(connection) for connection in others]
        yield _Erasure(settings, request, source, inboxes)


class _Erasure:
    def __init__(
        self,
        settings: Settings,
        request: Request,
        source: Connection,
        inboxes: Sequence[Inboxes],
    ) -> None:
        self._settings = settings
        self._config = relay_of(settings)
        self._sink = sink_of(settings)
        self._request = request
        self._source = source
        self._inboxes = inboxes

    async def search(self) -> Found:
        source, (aggregate_type, keys, _) = self._source, self._request
        outboxes = await Outboxes.describe(source, self._config, aggregate_type, keys)
        # Before the rows, or an event could move into the outbox unseen.
        found = Found(outboxes, delayed=await outboxes.delayed(source))
        copies = self._withheld(await self._read_rows(found))
        ownership = outboxes.ownership
        for row in found.rows:
            ownership.add_row(row.event_id, row.key, row.event_type, is_theirs=True)
        for inbox in self._inboxes:
            copies += await inbox.copies(ownership)
            found.not_searched += [
                f"the inbox in {name}, which this role may not use"
                for name in inbox.closed
            ]
        if not self._inboxes:
            found.not_searched.append("consumers' stored events; pass --inbox")
        ids = {copy.event_id for copy in copies if ownership.needs_row(copy)}
        await outboxes.look_up_others(source, ids)
        found.sort(copies)
        has_parked = any(copy.place is Place.PARKED for copy in found.copies)
        if has_parked and not (found.refusal or await self._is_running()):
            found.refusal = Undelivered(
                "only the relay can discard parked events, and it is not running",
                hint="start it, and repeat this",
            )
        return found

    async def erase(self, found: Found) -> Found:
        await require_commit(self._source)
        delayed = await found.outboxes.delayed(self._source, deletes=True)
        if not {*found.delayed} <= {*delayed}:  # one has become due since the search
            found = await self.search()
            if found.refusal:
                raise found.refusal
        # Read the copies again: one that has been added would lose its blocker.
        ownership, outcomes = found.outboxes.ownership, await self._outcomes()
        copies = self._withheld(outcomes)
        await self._discard({c.name for c in copies if ownership.is_theirs(c)})
        for inbox in self._inboxes:
            copies += await inbox.discard(ownership)
        await found.outboxes.delete(self._source, found.rows)
        erased = Found(found.outboxes, delayed, found.rows, found.not_searched)
        erased.sort(copies)
        return erased

    async def _read_rows(self, found: Found) -> Outcomes:
        """Fill in the rows, and a refusal if one stays pending; return the outcomes."""
        clock, deadline = asyncio.get_running_loop().time, None
        ids: set[str] | None = None
        while True:
            outcomes = await self._outcomes()
            rows = await found.outboxes.rows(self._source, _binding(outcomes), ids)
            found.rows = [r for r in found.rows if r.event_id not in (ids or ())] + rows
            others = await self._other_relays(outcomes.position)
            pending, found.refusal = _pending(rows, outcomes.position, others)
            deadline = deadline or clock() + _PENDING_S
            if not (pending and clock() < deadline and await self._is_running()):
                break
            ids = {row.event_id for row in pending}
            await asyncio.sleep(_POLL_S)
        found.not_searched += sorted(
            {
                f"what {other.description} has parked; repeat this with its settings"
                for some in others.values()
                for other in some
            }
        )
        return outcomes

    async def _outcomes(self) -> Outcomes:
        position = await probe_of(self._settings).position(self._sink.positions)
        return await load_outcomes(self._sink, self._config.name, position)

    async def _other_relays(
        self, position: Position | None
    ) -> dict[TableName, list[OtherRelay]]:
        if position is None:
            return {}
        return {
            table.table_name: await other_relays(self._source, table, position)
            for table in await read_tables(self._source, self._config.source.tables, "")
        }

    async def _is_running(self) -> bool:
        return await lock_holder(self._source, self._config.name) is not None

    def _withheld(self, outcomes: Outcomes) -> list[Copy]:
        return [
            Copy(
                Place(entry.outcome),
                self._config.name,
                entry.position,
                entry.event_id,
                entry.key,
                entry.event_type,
                entry.topic or "",
            )
            for entry in outcomes.entries
            if entry.outcome in (Outcome.PARKED, Outcome.SKIPPED)
        ]

    async def _discard(self, positions: set[str]) -> None:
        if not positions:
            return
        parked = ParkedEvents(self._config, self._sink)
        if left := await parked.discard_together(positions, wait_s=_DISCARD_S):
            raise Undelivered(
                f"the relay has yet to discard {counted(left, 'parked event')}, so the"
                " erasure is incomplete",
                hint="repeat this once `cdc status` shows that the relay is healthy",
            )


def _binding(outcomes: Outcomes) -> Outcomes:
    """Return the outcomes that decide whether the relay still needs a row.

    Polling reads a row again after a restart, even a parked one, until its position has
    passed that row.
    """
    position = outcomes.position
    if position is None or position.polling.poll is None:
        return outcomes
    return Outcomes(position, ParkedLog(position.name))


def _pending(
    rows: list[Row],
    position: Position | None,
    others: dict[TableName, list[OtherRelay]],
) -> tuple[list[Row], Undelivered | None]:
    """Return the rows that a relay has yet to read, and the refusal that they cause.

    Deleting one would not stop a slot from publishing it, and polling would report a
    loss.
    """
    if rows and (position is None or position.recovery.unfinished):
        return rows, Undelivered(
            "the relay has stored no position, or is recovering, so it may still"
            " publish these events",
            hint="repeat this once `cdc status` shows that the relay is healthy",
        )
    own = [row for row in rows if row.verdict == Verdict.PENDING]
    awaited = [
        (row, other)
        for row in rows
        for other in others.get(row.table, ())
        if row.xid >= other.horizon
    ]
    refusal = None
    if own:
        refusal = Undelivered(
            f"{counted(len(own), 'event is', 'events are')} pending",
            hint="repeat this once the relay has published or parked"
            f" {'them' if own[1:] else 'it'}; for the cause, run:"
            f" {shell_command('cdc', 'trace', '--key', own[0].key)}",
        )
    elif awaited:
        other = awaited[0][1]
        refusal = Undelivered(
            f"{other.description} has yet to read some of these events",
            hint=other.remedy,
        )
    return [*own, *(row for row, _ in awaited)], refusal
