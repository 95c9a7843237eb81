"""The source's configuration, and the facts that a session reads at startup."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

    from cdc.outbox import TableName
    from slots.state import Slot

PGOUTPUT: Final = "pgoutput"
WAL2JSON: Final = "wal2json"
NO_PLUGIN: Final = "polling"
"""Stands in for the output plugin when the relay polls."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceConfig:
    """The Postgres objects that a relay reads.

    Attributes:
        slot: the name of the replication slot.
        plugin: ``pgoutput`` or ``wal2json``; the latter needs no publication.
        publication: the name of the publication.
        tables: the outbox tables, at least one.
        required_columns: the accepted names of each column that every table needs. A
            renamed column has several names while its old name is still in the WAL.
        column_settings: maps each required column to the setting that configures it.
        time_column: the column with a row's creation time, if a table has it. It must
            never be updated.
        time_zone: the time zone of ``time_column`` if its type has no time zone; empty
            if unknown.
        is_takeover: whether the relay takes the slot over from another consumer, which
            has delivered every row before the slot's LSN.
        moves_delayed: the relay moves delayed events into the outbox tables.

    """

    slot: str
    plugin: str
    publication: str
    tables: tuple[TableName, ...]
    required_columns: tuple[tuple[str, ...], ...]
    column_settings: Mapping[str, str] = field(default_factory=dict, compare=False)
    time_column: str = "created_at"
    time_zone: str = ""
    is_takeover: bool = False
    moves_delayed: bool = False

    @property
    def uses_publication(self) -> bool:
        """Whether the plugin reads the publication at all."""
        return self.plugin == PGOUTPUT


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceInfo:
    """The state of the source when the relay connected.

    Attributes:
        slot: the slot's row in ``pg_replication_slots``.
        tables: the oid of each outbox table, or of its root if it is partitioned.
        partitioned: the tables that are partitioned.
        base_types: maps each domain's oid to its base type's oid.
        wal_sender_timeout_s: the server disconnects after this long without a status
            update; 0 disables the timeout.

    """

    slot: Slot
    tables: Mapping[TableName, int]
    partitioned: frozenset[TableName]
    base_types: Mapping[int, int]
    wal_sender_timeout_s: float
