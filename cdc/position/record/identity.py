"""The part of a position that says which server, tables and slot it describes."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple


class TableIdentity(NamedTuple):
    """Identifies an outbox table.

    ``txid_column`` is the ``attnum`` of the ``txid`` column, or 0 if there is none.
    """

    name: str
    oid: int
    txid_column: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """The server, tables, slot and publication that a position describes.

    Attributes:
        system_id: the cluster's system identifier.
        timeline: the cluster's timeline.
        database: the database's name.
        database_oid: 0 in a position from before 0.3.0.
        tables: the outbox tables; empty in a position from before 0.3.0.
        former_tables: the tables that the relay read before they were replaced, or
            before it was reconfigured to read others. The slot may still have their
            rows.
        may_move: an operator has confirmed that the next list of tables is this
            relay's, even if it shares none with ``tables``.
        slot: the slot's name.
        plugin: the slot's output plugin.
        fingerprint: the version of each catalog entry that decides which rows are
            streamed; see :mod:`cdc.position.publication_changes`.
        server_started_us: the start time of the postmaster whose WAL history has been
            verified, in microseconds since 1970; 0 if none has been.

    """

    system_id: str
    timeline: int
    database: str
    slot: str
    plugin: str
    database_oid: int = 0
    tables: tuple[TableIdentity, ...] = ()
    former_tables: tuple[TableIdentity, ...] = ()
    may_move: bool = False
    fingerprint: Mapping[str, str] = field(default_factory=dict)
    server_started_us: int = 0
