"""Whether a publication may have left rows out since it was last looked at.

Rows committed while a table is outside of its publication never arrive, no server says
so, and its keepalives move on. But whatever is taken out and put back, or changed and
changed back, has another version in the catalog.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from cdc.wal import xids

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from cdc.position.record import Position
    from slots.lsn import Lsn

ITSELF: Final = "publication "
"""Begins the name of the part that is the publication itself."""

STORAGE: Final = "storage of "
"""Begins the name of a part that is a table's storage; columns follow the table's name.

SET UNLOGGED and SET LOGGED rewrite it, and rows committed in between are in no WAL.
"""

ROW_FILTER: Final = "row filter of "
"""Begins the name of a part that is a table's row filter."""

NAME: Final = "name of "
"""Begins the name of a part that is a table's name; the table's oid follows.

wal2json selects rows by the name that their table had when they were written. The
version is ``XMIN OWNER NAME``, of the table's row type: only a rename, SET SCHEMA, a
new owner and privileges on the type update that, so a reverted rename shows too.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Publication:
    """What carries the wanted tables at one moment.

    Attributes:
        parts: the version of each part that is there: the publication itself, what
            lists tables in it, and the storage of tables.
        tables: for each wanted table, the names of the parts that can list it.
        outside: wanted tables whose rows do not arrive now.

    """

    parts: Mapping[str, str] = field(default_factory=dict)
    tables: Mapping[str, Sequence[str]] = field(default_factory=dict)
    outside: Sequence[str] = ()


def changed_parts(
    before: Mapping[str, str], now: Publication, *, horizon: int | None = None
) -> list[str]:
    """Return what may have left rows out.

    Args:
        before: the parts as they were last time.
        now: the parts as they are.
        horizon: every older transaction had committed by then. What one of them has
            made is no change since, and may take the place of anything else.

    """

    def is_kept(part: str) -> bool:
        version = now.parts.get(part, "")
        return version == before.get(part) or _is_older(version, horizon)

    lists = {part for parts in now.tables.values() for part in parts}
    has_other = any(
        part.startswith(ITSELF) for part in before.keys() - now.parts.keys()
    )
    changed = [
        part.rpartition(" ")[0] if part.startswith(STORAGE) else part
        for part in now.parts
        if part not in lists
        and not part.startswith(NAME)
        and (part in before or (has_other and part.startswith(ITSELF)))
        and not is_kept(part)
    ]
    for table, parts in now.tables.items():
        is_known = not before.keys().isdisjoint(parts)
        if is_known and table not in now.outside and not any(map(is_kept, parts)):
            changed.append(f"table {table}")
    return [*renamed_tables(before, now), *changed]


def renamed_tables(before: Mapping[str, str], now: Publication) -> list[str]:
    """Return the names that have changed, even if they were changed back."""
    renamed = []
    for part, version in now.parts.items():
        if part.startswith(NAME) and before.get(part):
            old_xmin, old_owner, old_name = before[part].split(" ", 2)
            xmin, owner, name = version.split(" ", 2)
            if name != old_name:
                renamed.append(f"{NAME}table {name} (was {old_name})")
            elif xmin != old_xmin and owner == old_owner:
                renamed.append(f"{NAME}table {name}")
    return renamed


def changed_since(now: Publication, xid: int) -> list[str]:
    """Return what a transaction from ``xid`` on has made, and may have left rows out.

    Nothing is known of the parts as they were before.
    """
    before = {
        part: "" if _xmin_of(version) else version
        for part, version in now.parts.items()
    }
    return changed_parts(before, now, horizon=xid)


def _xmin_of(version: str) -> str:
    """Return the transaction that made a part; empty where the version is none."""
    return version.partition(":")[2]


def _is_older(version: str, horizon: int | None) -> bool:
    """Tell whether a part was made by a transaction below the horizon."""
    xmin = _xmin_of(version)
    return bool(xmin) and horizon is not None and xids.precedes(int(xmin), horizon)


def remembered(before: Mapping[str, str], now: Publication) -> Mapping[str, str]:
    """Return the parts to compare with next time.

    While a table is outside, those from before stay: once it is put back, rows from in
    between are missing.
    """
    return {**before, **now.parts} if now.outside else now.parts


def has_same_filters(before: Mapping[str, str], now: Publication) -> bool:
    """Tell whether of each table that was there the same rows are sent."""
    return all(
        before.get(ROW_FILTER + table) == now.parts.get(ROW_FILTER + table)
        for table in now.tables
        if f"table {table}" in before
    )


def whole_until(position: Position) -> Lsn:
    """Return up to where every row is known to have been in the stream."""
    return (
        position.coverage.samples[-1].lsn
        if position.coverage.samples
        else position.end_lsn
    )
