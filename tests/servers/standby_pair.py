"""A primary, its standby, and a relay that is configured with both addresses."""

import asyncio
from typing import Any, Self
lazy from pathlib import Path

import psycopg
from psycopg.conninfo import make_conninfo

from tests.relays.to_file import FileRelay
from tests.servers.postgres import Source, connect
from tests.servers.postgres_copies import copy_slot, promote, standby_of
from tests.waiting import eventually
from walferry_base.lsn import Lsn
lazy from cdc.local import LocalPostgres

STANDBY_SLOT = "standby_1"
"""The physical slot on the primary that the standby streams from."""

_SYNCS = {"hot_standby_feedback": "on", "primary_slot_name": STANDBY_SLOT}
_SYNC_DEADLINE_S = 90.0


class StandbyPair:
    """A primary, a streaming standby, and a relay from them to a file.

    The relay and the test's own connection list both hosts, and connect to the one that
    accepts writes.

    Attributes:
        primary: the server that a failover kills.
        shop: the relay.
        source: its database, on whichever server accepts writes.

    """

    def __init__(self, primary: LocalPostgres, path: Path, plugin: str) -> None:
        self.primary = primary
        self._standby: LocalPostgres | None = None
        self.source = Source(primary, primary.version, plugin)
        self.shop = FileRelay(source=self.source, path=path)

    async def __aenter__(self) -> Self:
        try:
            await self._make()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self.source.disconnect()
        if self._standby is not None:
            await asyncio.to_thread(self._standby.close)

    async def _make(self) -> None:
        await self.source.__aenter__()
        await self.source.execute(
            "SELECT pg_create_physical_replication_slot(%s, true)", STANDBY_SLOT
        )
        self._standby = await asyncio.to_thread(standby_of, self.primary, **_SYNCS)
        self.source.dsn = self.both
        await asyncio.to_thread(self.standby.start)
        code, _out, err = await self.shop.cdc("init")
        assert code == 0, err

    @property
    def standby(self) -> LocalPostgres:
        """The server that a failover promotes."""
        assert self._standby is not None
        return self._standby

    @property
    def both(self) -> str:
        """A connection string with both hosts, the old primary first."""
        ports = f"{self.primary.port},{self.standby.port}"
        return make_conninfo(
            self.primary.dsn(self.source.database),
            host="127.0.0.1,127.0.0.1",
            port=ports,
            target_session_attrs="read-write",
        )

    def dsn_of(self, server: LocalPostgres) -> str:
        """Return the connection string of the relay's database on one server."""
        return server.dsn(self.source.database)

    async def ask(self, server: LocalPostgres, sql: str, *params: object) -> Any:
        """Run a query on one server; return its first value, or None without a row."""
        async with await connect(self.dsn_of(server)) as connection:
            cursor = await connection.execute(sql.encode(), params or None)
            return next(iter((await cursor.fetchone() or {"": None}).values()))

    async def follow(self) -> None:
        """Enable continuous slot synchronization, and wait for a usable copy."""
        self.standby.set(sync_replication_slots="on")
        self.standby.reload()
        await self._copied("SELECT")

    async def copy_slot(self) -> None:
        """Synchronize the slot to the standby once."""
        await self._copied("SELECT pg_sync_replication_slots()")

    async def carry_slot(self) -> None:
        """Copy the slot's files from the primary to the standby."""
        await self.caught_up()
        await asyncio.to_thread(self.standby.stop)
        copy_slot(self.source.slot, source=self.primary, target=self.standby)
        await asyncio.to_thread(self.standby.start)

    async def copied_at(self) -> Lsn:
        """Return the confirmed LSN of the standby's copy of the slot."""
        query = (
            "SELECT confirmed_flush_lsn::text FROM pg_replication_slots"
            " WHERE slot_name = %s"
        )
        return Lsn.parse(await self.ask(self.standby, query, self.source.slot))

    async def caught_up(self) -> None:
        """Wait until the standby has replayed what the primary has written."""
        written = await self.ask(self.primary, "SELECT pg_current_wal_lsn()::text")
        query = "SELECT pg_last_wal_replay_lsn() >= %s::pg_lsn"
        await eventually(
            lambda: self.ask(self.standby, query, written), what="replayed everything"
        )

    async def lag(self) -> Lsn:
        """Stop the standby; return where its WAL ends."""
        await self.caught_up()
        query = "SELECT pg_last_wal_receive_lsn()::text"
        received = Lsn.parse(await self.ask(self.standby, query))
        await asyncio.to_thread(self.standby.stop)
        return received

    async def fail_over(self) -> None:
        """Kill the primary, and promote the standby with the WAL that it has."""
        await self.source.disconnect()
        await asyncio.to_thread(self.primary.kill)
        await asyncio.to_thread(self.standby.start)
        await asyncio.to_thread(promote, self.standby)

    async def write_idle(self, kilobytes: int) -> Lsn:
        """Write WAL that has no events; return where it ends."""
        await self.source.execute("CREATE TABLE IF NOT EXISTS public.other (t text)")
        for _ in range(kilobytes):
            await self.source.execute(
                "INSERT INTO public.other VALUES (repeat('x', 1000))"
            )
        return await self.written()

    async def stored(self, last: str) -> None:
        """Wait until the stored position names this event as the last one."""

        def is_stored() -> bool:
            last_transaction = self.shop.position().last_transaction
            return last_transaction is not None and last_transaction.event_id == last

        await eventually(is_stored, what=f"event {last} is the anchor")

    async def passed(self, lsn: Lsn) -> None:
        """Wait until the stored position has reached this LSN."""
        await eventually(
            lambda: self.shop.position().end_lsn >= lsn, what=f"stored up to {lsn}"
        )

    async def sampled_at(self, lsn: Lsn) -> None:
        """Wait until the stored position has a transaction sample past this LSN."""

        async def is_stored() -> bool:
            await self.write_idle(1)
            return any(one.lsn > lsn for one in self.shop.position().coverage.samples)

        await eventually(is_stored, what=f"a sample from behind {lsn} is stored")

    async def written(self) -> Lsn:
        """Return the current WAL position of the server that accepts writes."""
        return Lsn.parse(await self.source.value("SELECT pg_current_wal_lsn()::text"))

    async def is_set(self, name: str) -> bool:
        """Return whether a setting has a value on the primary yet."""
        return bool(await self.ask(self.primary, f"SHOW {name}"))

    async def lag_bytes(self) -> int:
        """Return how much WAL of the primary the relay has not confirmed."""
        query = (
            "SELECT pg_current_wal_lsn() - confirmed_flush_lsn"
            " FROM pg_replication_slots WHERE slot_name = %s"
        )
        return int(await self.ask(self.primary, query, self.source.slot))

    async def switch(self) -> Lsn:
        """Return the LSN at which the promoted standby left timeline 1."""
        path = "pg_wal/00000002.history"
        text = await self.ask(self.standby, "SELECT pg_read_file(%s)", path)
        return Lsn.parse(str(text).split()[1])

    async def _copied(self, statement: str) -> None:
        """Nudge both servers until the standby's copy of the slot is usable.

        The copy becomes persistent once the primary's slot has passed the standby's
        position (slotsync.c), which requires a running-xacts WAL record.
        """
        usable = (
            "SELECT synced AND NOT temporary FROM pg_replication_slots"
            " WHERE slot_name = %s"
        )

        async def is_usable() -> bool:
            await self.ask(self.primary, "SELECT pg_log_standby_snapshot()::text")
            try:
                await self.ask(self.standby, statement)
            except psycopg.errors.ObjectNotInPrerequisiteState:
                return False
            return bool(await self.ask(self.standby, usable, self.source.slot))

        await eventually(is_usable, _SYNC_DEADLINE_S, what="a usable copy of the slot")
