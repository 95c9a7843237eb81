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
    """Records which server, tables and slot the relay was reading from.

    These values are saved with the relay's position, so that a later start can check
    whether the position still applies.

    Attributes:
        system_id: the cluster's system identifier.
        timeline: the cluster's timeline.
        database: the database's name.
        database_oid: the database's oid; 0 if it is unknown.
        tables: the outbox tables. A name is empty if it is unknown.
        former_tables: earlier outbox tables that were replaced, or removed from the
            relay's configuration. The slot may still hold rows of these tables.
        may_move: whether an operator has allowed the relay to switch to an entirely
            different set of outbox tables.
        slot: the slot's name.
        plugin: the slot's output plugin.
        fingerprint: the versions of the Postgres catalog entries that decide which rows
            are streamed. They reveal whether the publication has been altered; see
            :mod:`cdc.position.publication_changes`.
        server_started_us: the postmaster's start time, in microseconds since 1970. It
            is saved after the relay has verified that the server's WAL continues the
            WAL read earlier. It is 0 before the first verification.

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
