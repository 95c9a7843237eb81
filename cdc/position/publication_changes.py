"""Detects whether a publication may have omitted rows since it was last checked.

Rows committed while a table is outside its publication never arrive. The server gives
no notice, and its keepalives keep advancing. However, any catalog entry that is removed
and added again, or changed and changed back, gets a new row version.

A "part" is one catalog entry that affects which rows are streamed: the publication
itself, its entry for a table, or a table's row filter, storage or name. The position
stores a fingerprint, which maps the name of each part to its version.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from cdc.wal import xids

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from cdc.position.record import Position
    from slots.lsn import Lsn

PUBLICATION_PART: Final = "publication "
"""Prefix of the fingerprint's key for the publication's own catalog row."""

OWNER: Final = "owner of "
"""Prefix of the fingerprint's key for the owner, as in ``owner of publication p``.

The version is ``OWNER DIGEST``, with a digest of the publication's oid and options. A
new owner gives the publication a new row version, but cannot affect the stream.
"""

ALL_TABLES: Final = "all tables"
"""The fingerprint's key for FOR ALL TABLES; its version is the publication's."""

STORAGE: Final = "storage of "
"""Prefix of the fingerprint's key for a table's storage; name and columns follow.

SET UNLOGGED and SET LOGGED rewrite the table, and rows committed in between are never
in the WAL.
"""

ROW_FILTER: Final = "row filter of "
"""Prefix of the fingerprint's key for a table's row filter."""

NAME: Final = "name of "
"""Prefix of the fingerprint's key for a table's name; the table's oid follows.

wal2json selects rows by the name that their table had when they were written. The
version is ``XMIN OWNER NAME``, of the table's row type: that pg_type row is updated
only by a rename, SET SCHEMA, a new owner or a grant on the type, so even a reverted
rename is detected.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Publication:
    """The catalog state that determines which outbox rows are streamed.

    A "part" is one catalog entry that affects the stream. Examples are the publication
    itself, its entry for a table, and a table's row filter, storage or name.

    Attributes:
        parts: maps the name of each part to a version, which changes when the part
            does.
        tables: maps each configured table to the parts through which it can belong to
            the publication, such as its own entry or FOR ALL TABLES.
        outside: the configured tables that the publication does not include.

    """

    parts: Mapping[str, str] = field(default_factory=dict)
    tables: Mapping[str, Sequence[str]] = field(default_factory=dict)
    outside: Sequence[str] = ()


def changed_parts(
    before: Mapping[str, str], now: Publication, *, horizon: int | None = None
) -> list[str]:
    """Return the catalog entries whose changes may have kept rows out of the stream.

    Args:
        before: the version of each entry at the last check, by name.
        now: the publication's current state.
        horizon: an xid below which all transactions had committed by the last check. An
            entry written by such a transaction counts as unchanged. If an unchanged
            entry includes a table in the publication, the removal of another entry for
            that table is not reported.

    """
    before = with_current_owner(before, now.parts)

    def is_kept(part: str) -> bool:
        version = now.parts.get(part, "")
        return version == before.get(part) or _is_older(version, horizon)

    lists = {part for parts in now.tables.values() for part in parts}
    has_other = any(
        part.startswith(PUBLICATION_PART) for part in before.keys() - now.parts.keys()
    )
    changed = [
        part.rpartition(" ")[0] if part.startswith(STORAGE) else part
        for part in now.parts
        if part not in lists
        and not part.startswith((NAME, OWNER))
        and (part in before or (has_other and part.startswith(PUBLICATION_PART)))
        and not is_kept(part)
    ]
    for table, parts in now.tables.items():
        is_known = not before.keys().isdisjoint(parts)
        if is_known and table not in now.outside and not any(map(is_kept, parts)):
            changed.append(f"table {table}")
    return [*renamed_tables(before, now), *changed]


def with_current_owner(
    before: Mapping[str, str], now: Mapping[str, str]
) -> dict[str, str]:
    """Return a copy of ``before`` that hides a change of the publication's owner.

    ``before`` and ``now`` map each catalog entry that affects the stream to its
    recorded and its current version, respectively.

    ``ALTER PUBLICATION ... OWNER TO`` gives the publication a new version, but cannot
    affect the stream. So if the owner has changed while the oid and options are the
    same, the copy gets the publication's current version. Releases before 0.4.0
    recorded no owner, so a version that they recorded is left as it is.
    """
    updated = dict(before)
    for part in filter(lambda name: name.startswith(OWNER), now):
        updated[part] = now[part]
        owner, options = now[part].split(" ", 1)
        old_owner, _, old_options = before.get(part, "").partition(" ")
        if old_owner != owner and old_options == options:
            explained = {part.removeprefix(OWNER), ALL_TABLES} & before.keys()
            updated |= {name: now[name] for name in explained}
    return updated


def renamed_tables(before: Mapping[str, str], now: Publication) -> list[str]:
    """Describe each table that was renamed since ``before``, even if renamed back.

    ``before`` holds the versions of the catalog entries at the last check.
    """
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
    """Return the catalog entries that transaction ``xid`` or a later one changed.

    Such a change may have kept rows out of the stream. Use this when the entries'
    earlier versions were not recorded.
    """
    before = {
        part: "" if _xmin_of(version) else version
        for part, version in now.parts.items()
    }
    return changed_parts(before, now, horizon=xid)


def _xmin_of(version: str) -> str:
    """Return the ``xmin`` in a catalog entry's version; empty if it has none."""
    return version.partition(":")[2]


def _is_older(version: str, horizon: int | None) -> bool:
    """Return whether a catalog entry was written by a transaction below ``horizon``."""
    xmin = _xmin_of(version)
    return bool(xmin) and horizon is not None and xids.precedes(int(xmin), horizon)


def remembered(before: Mapping[str, str], now: Publication) -> Mapping[str, str]:
    """Return the versions of the catalog entries to compare with at the next check.

    Normally these are just the current versions. But while a configured table is
    missing from the publication, the result also keeps the entries of ``before`` that
    no longer exist. When the table is added back, its new entry differs from the kept
    entry, which reveals the interruption.
    """
    return {**before, **now.parts} if now.outside else now.parts


def has_same_filters(before: Mapping[str, str], now: Publication) -> bool:
    """Return whether every previously known table has the same row filter."""
    return all(
        before.get(ROW_FILTER + table) == now.parts.get(ROW_FILTER + table)
        for table in now.tables
        if f"table {table}" in before
    )


def complete_until(position: Position) -> Lsn:
    """Return the LSN up to which the stream is known to have been complete."""
    return (
        position.coverage.samples[-1].lsn
        if position.coverage.samples
        else position.end_lsn
    )
