"""What a run asks of Postgres, and what it learns there at the start."""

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
"""In place of the output plugin, for a relay without a slot."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceConfig:
    """What a run asks of Postgres.

    Attributes:
        slot: name of the replication slot.
        plugin: ``pgoutput`` or ``wal2json``; the latter needs no publication.
        publication: name of the publication.
        tables: the outbox tables, at least one.
        required_columns: groups of names; of each group every table must deliver at
            least one. A group has several while a renamed column's old name is still
            in the WAL.
        column_settings: by required column, the setting that names it.
        time_column: tells when a row was written, where a table has it. It does not
            change when the row does.
        time_zone: of that column, if its type has none; empty if unknown.

    """

    slot: str
    plugin: str
    publication: str
    tables: tuple[TableName, ...]
    required_columns: tuple[tuple[str, ...], ...]
    column_settings: Mapping[str, str] = field(default_factory=dict, compare=False)
    time_column: str = "created_at"
    time_zone: str = ""

    @property
    def uses_publication(self) -> bool:
        """Whether the plugin reads the publication at all."""
        return self.plugin == PGOUTPUT


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceInfo:
    """What the source looked like when a session started.

    Attributes:
        slot: the slot's row.
        tables: the oid of each outbox table; of the root where it is partitioned.
        partitioned: the tables whose rows live in partitions.
        base_types: by the oid of each domain, that of its base type.
        wal_sender_timeout_s: after that long without a status the server hangs up; 0
            for never.

    """

    slot: Slot
    tables: Mapping[TableName, int]
    partitioned: frozenset[TableName]
    base_types: Mapping[int, int]
    wal_sender_timeout_s: float
