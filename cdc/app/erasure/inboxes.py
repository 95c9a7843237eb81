"""Finds and discards some aggregates' stored events in a consumer's database."""

from dataclasses import dataclass
from typing import Final

from psycopg import sql

from cdc.app.erasure.ownership import Copy, Ownership, Place
from cdc.audit.inboxes import tables_in
from cdc.errors import RequirementMissing
from cdc.parking.entry import label
from cdc.table.catalog.tables import require_privileges
from walferry.inbox import states
from walferry_base.postgres.connection import configured
lazy from walferry_base.postgres import Connection

_IDLE_LIMIT: Final = {"idle_in_transaction_session_timeout": "60s"}
"""Frees the consumer's rows if this command freezes while it has locked them."""

_SCHEMAS: Final = """
SELECT n.nspname::text, taken.oid::int8, failed.oid::int8,
       pg_catalog.has_schema_privilege(n.oid, 'USAGE')
  FROM pg_catalog.pg_namespace n
  JOIN pg_catalog.pg_class taken
    ON taken.relnamespace = n.oid AND taken.relname = 'walferry_inbox'
  JOIN pg_catalog.pg_class failed
    ON failed.relnamespace = n.oid AND failed.relname = 'walferry_inbox_failed'
 ORDER BY 1
"""
# In the order in which consumers lock rows.
_CANDIDATES: Final = sql.SQL("""
SELECT {columns} FROM {failed}
 WHERE key = ANY ({keys}::bytea[]) OR event_id = ANY ({ids}::text[])
 ORDER BY consumer, ordered_by, number
""")
_COLUMNS: Final = sql.SQL("consumer, event_id, key, topic, CAST(headers AS text)")
# Like `walferry inbox discard`, but for many events, and also for those that await a
# redelivery: their rows have the payload too, and would be written again.
_DISCARD: Final = sql.SQL("""
WITH discarded AS (
    DELETE FROM {failed}
     USING unnest({consumers}::text[], {ids}::text[]) AS theirs (owner, name)
     WHERE consumer = owner AND event_id = name
    RETURNING consumer, event_id
), remembered AS (
    INSERT INTO {taken} (consumer, event_id) TABLE discarded ON CONFLICT DO NOTHING
    RETURNING consumer, event_id
)
INSERT INTO {taken} (consumer, event_id)
SELECT consumer, {prefix} || event_id FROM remembered ON CONFLICT DO NOTHING
""")


@dataclass(frozen=True, slots=True)
class Inboxes:
    """The inbox tables of one database. Use :meth:`describe`.

    Attributes:
        closed: the schemas that have an inbox, but that the role may not use.

    """

    _connection: Connection
    _schemas: list[str]
    closed: list[str]

    @classmethod
    async def describe(cls, connection: Connection) -> Inboxes:
        """Read the catalog; raise if there is no inbox, or a privilege is missing."""
        schemas, closed = [], []
        for schema, taken, failed, is_open in await connection.rows(_SCHEMAS):
            if not is_open:
                closed.append(f"schema {schema} of {connection.info.dbname}")
                continue
            schemas.append(schema)
            needed = {
                taken: ("SELECT", "INSERT"),
                failed: ("SELECT", "UPDATE", "DELETE"),
            }
            for oid, privileges in needed.items():
                await require_privileges(connection, [oid], privileges=privileges)
        if not schemas:
            raise RequirementMissing(
                f"{connection.address} has no accessible table walferry_inbox",
                hint="give --inbox the DSN of a consumer's database",
            )
        return cls(connection, schemas, closed)

    async def copies(self, ownership: Ownership) -> list[Copy]:
        """Return the stored events that have the aggregates' keys or ids."""
        return [
            copy
            for schema in self._schemas
            for copy in await self._copies(schema, ownership)
        ]

    async def discard(self, ownership: Ownership) -> list[Copy]:
        """Discard the aggregates' stored events; return what :meth:`copies` had then.

        It takes one transaction, because a running consumer would apply the events that
        wait behind a discarded one.
        """
        connection, found = self._connection, []
        for schema in self._schemas:
            async with (
                configured(connection, _IDLE_LIMIT),
                connection.within(None),
                connection.transaction(),
            ):
                # A consumer locks a key's first row to store another behind it. Only a
                # statement that starts after our wait for that lock sees the new row.
                locking = _candidates(schema, ownership, sql.SQL(""))
                await connection.run(locking + sql.SQL("FOR UPDATE"))
                copies = await self._copies(schema, ownership)
                theirs = [copy for copy in copies if ownership.is_theirs(copy)]
                await connection.run(
                    _DISCARD.format(
                        **tables_in(schema),
                        consumers=[copy.owner for copy in theirs],
                        ids=[copy.name for copy in theirs],
                        prefix=states.DISCARDED,
                    )
                )
            found += copies
        return found

    async def _copies(self, schema: str, ownership: Ownership) -> list[Copy]:
        found, inbox = [], (self._connection.info.dbname, schema)
        rows = await self._connection.rows(_candidates(schema, ownership, _COLUMNS))
        for consumer, name, key, topic, stored in rows:
            headers = dict(reversed(states.load_headers(stored)[0]))  # the first counts
            # With id_of=, the inbox knows the event by another id than its row has.
            event_id = (headers.get("id") or b"").decode(errors="replace") or name
            facts = event_id, key, label(headers.get("type")), topic
            found.append(Copy(Place.STORED, consumer, name, *facts, inbox))
        return found


def _candidates(schema: str, ownership: Ownership, columns: sql.SQL) -> sql.Composed:
    return _CANDIDATES.format(
        **tables_in(schema),
        columns=columns,
        keys=[*ownership.keys],
        ids=[*ownership.unique_ids],
    )
