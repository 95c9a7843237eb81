"""The bounds that select rows, and the parsing of ``--since`` and ``--until``."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Final, TypeAlias

from cdc.errors import SettingsError
from slots.lsn import Lsn

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from cdc.position import Gap, Position

_TIME: Final = re.compile(r"\d{4}-\d\d-\d\d(?:[Tt ].*)?", re.DOTALL)
_UTC: Final = re.compile(r"\s*(?:UTC|GMT|Z)$", re.IGNORECASE)
_LSN: Final = re.compile(r"[0-9A-Fa-f]+/[0-9A-Fa-f]+")
_ID_PREFIX: Final = "id:"
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_SHOWN: Final = 60
_HINT: Final = (
    "write a time (2026-01-31T12:00:00Z; without a zone it is UTC), an LSN (0/16B3748),"
    " or an event's id (id:... for one that looks like a time or an LSN)"
)


@dataclass(frozen=True, slots=True)
class EventId:
    """An event's id, as text."""

    text: str


Place: TypeAlias = datetime | Lsn | EventId


@dataclass(frozen=True, slots=True)
class Since:
    """One end of a range of rows: a timezone-aware time, an LSN, or an event id."""

    value: Place

    @property
    def at_ms(self) -> int | None:
        """The time in Unix milliseconds, rounded down; None if this is not a time."""
        if not isinstance(self.value, datetime):
            return None
        return (self.value - _EPOCH) // timedelta(milliseconds=1)

    def __str__(self) -> str:
        match self.value:
            case datetime():
                return f"{self.value.astimezone(UTC):%Y-%m-%d %H:%M:%S.%f} UTC"
            case EventId():
                return f"event {self.value.text}"
            case _:
                return str(self.value)


@dataclass(frozen=True, slots=True, kw_only=True)
class Unproven:
    """A filter for the outbox rows that may never have been published.

    The filter selects rows in gaps, copies, and the rows of skipped events. A *gap* is
    a range of xids whose rows the relay may have missed. A *copy* is a row that polling
    missed because it was inserted with the ``txid`` of an earlier transaction.

    Attributes:
        gaps: the gaps of each table or partition, by oid.
        skipped: the ids of the skipped events.
        position: the stored position, which is needed to find copies.
        with_copies: whether to select all copies. If false, a copy is selected only if
            the transaction that really inserted it may lie in a gap.
        polled: a ``pg_snapshot``. If it is set, a row is selected only if its ``txid``
            is visible in this snapshot.
        queued: the ids of transactions that the relay has yet to publish. Their rows
            never count as copies, but are still selected if they lie in a gap.

    """

    gaps: Mapping[int, tuple[Gap, ...]] = field(default_factory=dict)
    skipped: Collection[str] = ()
    position: Position | None = None
    with_copies: bool = True
    polled: str | None = None
    queued: Collection[int] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Bounds:
    """A filter on outbox rows; the default selects all of them.

    Attributes:
        horizon: only rows written by this 64-bit xid or a later one.
        published: an SQL condition for each table oid, which matches rows to omit.
            Restoring a dump gives already published rows new xids, so ``horizon`` alone
            would select them again.
        since: only rows from this time or event on. The caller must convert an LSN to a
            ``horizon``.
        until: only rows up to and including this time or event.
        key: only rows with this key, in Postgres' text format.
        ids: only rows with these ids; an empty string stands for NULL.
        unproven: only the rows that the source may have missed.
        txid: only rows with this value in the column ``txid``.
        any_zone: applies to a time column whose time zone is unknown. If true, a row
            matches if its time is within range in any zone. If false, only UTC and the
            server's default zones are tried.

    """

    horizon: int | None = None
    published: Mapping[int, str] = field(default_factory=dict)
    since: Since | None = None
    until: Since | None = None
    key: str | None = None
    ids: Collection[str] | None = None
    unproven: Unproven | None = None
    txid: int | None = None
    any_zone: bool = False

    @property
    def has_times(self) -> bool:
        """Whether ``since`` or ``until`` is a time, rather than an LSN or event id."""
        return any(end and end.at_ms is not None for end in (self.since, self.until))


def parse_since(text: str) -> Since:
    """Parse the argument of ``--since`` or ``--until``.

    A time is ISO 8601, in UTC unless it has a zone. Two hexadecimal numbers around a
    slash are an LSN. Anything else is an event id.

    Raises:
        SettingsError: the argument is empty or malformed.

    """
    given = text.strip()
    if not given.removeprefix(_ID_PREFIX):
        raise SettingsError("a bound must not be empty", hint=_HINT)
    if "\0" in given:
        raise SettingsError("a bound cannot have a NUL character", hint=_HINT)
    if _TIME.fullmatch(given):
        return Since(_time(given))
    if _LSN.fullmatch(given):
        try:
            return Since(Lsn.parse(given))
        except ValueError as exc:
            raise _invalid_bound(given, "an LSN") from exc
    return Since(EventId(given.removeprefix(_ID_PREFIX)))


def is_date(text: str) -> bool:
    """Return whether a bound is a bare date, which means the start of that day."""
    return re.fullmatch(r"\d{4}-\d\d-\d\d", text.strip()) is not None


def parse_range(since: str | None, until: str | None) -> Bounds:
    """Read ``--since`` and ``--until``; raise SettingsError for an empty range."""
    first, last = (
        None if bound is None else parse_since(bound) for bound in (since, until)
    )
    start, end = first and first.value, last and last.value
    if isinstance(end, Lsn):
        raise SettingsError(
            "--until takes a time or an id",
            hint="a transaction that was open at an LSN is on neither side of it",
        )
    if isinstance(start, datetime) and isinstance(end, datetime):
        if is_date(until or "") and start.date() == end.date():
            raise SettingsError(
                f"the range is empty: --until {until} means the start of that day",
                hint=f"to include the day: --until {end.date()}T23:59:59.999999",
            )
        if start > end:
            raise SettingsError(
                f"the range is reversed: --since {first} is after --until {last}",
                hint="swap them",
            )
    return Bounds(since=first, until=last)


def _time(text: str) -> datetime:
    try:
        time = datetime.fromisoformat(re.sub(r" (?=[+-])", "", _UTC.sub("", text)))
        if time.tzinfo is None:
            time = time.replace(tzinfo=UTC)
        return time.astimezone(UTC)
    except (ValueError, OverflowError) as exc:
        raise _invalid_bound(text, "a time") from exc


def _invalid_bound(text: str, what: str) -> SettingsError:
    shown = text if len(text) <= _SHOWN else text[:_SHOWN] + "..."
    return SettingsError(
        f"{shown!r} looks like {what}, but is not a valid one", hint=_HINT
    )
