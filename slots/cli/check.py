"""``slots check``: a Nagios-style plugin for monitoring systems.

It prints one line and exits with 0 (ok), 1 (warning), 2 (critical) or 3 (the check
could not be run).
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer
from pydantic import SecretStr

from slots.cli.options import (
    BadUsage,
    LimitTexts,
    Names,
    command,
    read_limits,
    read_seconds,
    relay_slots,
)
from slots.cli.show import SAMPLE, Sample, sample_slots
from slots.errors import ServerRefused
from slots.postgres import Target, address
from slots.program import echo
from slots.state import Finding, Kind, Level, diagnoses, server_health
from slots.state.causes import standby_problem
from slots.state.failover import SYNC_SETTINGS
from slots.state.limits import parse_bytes, parse_share, show_bytes
from slots.text import alter_system, counted

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from slots.state import Diagnosis, Limits, Reading, Slot

COMMAND: Final = "check"
TITLE: Final = "SLOTS"
UNKNOWN: Final = 3
_SIZE_LIMITS: Final = ("lag", "budget", "transaction_gap")
"""The default size thresholds, which -w and -c turn off in favour of the user's."""

_Found = tuple[Finding, str]
"""A finding and its subject: a slot, a standby or the server."""


@command(
    COMMAND,
    example="slots check orders -w 10GB -c 50GB\n\n"
    "Exit codes: 0 ok, 1 warning, 2 critical, 3 could not be checked.",
)
def _check(
    target: Target,
    names: Names = None,
    *,
    warning: Annotated[
        str | None,
        typer.Option(
            "-w",
            "--warning",
            metavar="SIZE|SHARE",
            help="Warning threshold: retained WAL (10GB) or share of the limit (50%).",
        ),
    ] = None,
    critical: Annotated[
        str | None,
        typer.Option(
            "-c", "--critical", metavar="SIZE|SHARE", help="Critical threshold."
        ),
    ] = None,
    time_limit: Annotated[
        str,
        typer.Option(
            "-t",
            "--timeout",
            metavar="TIME",
            help="Timeout for connecting, and again for the queries.",
        ),
    ] = "10s",
    is_failover: Annotated[
        bool,
        typer.Option(
            "--failover", help="Check that failover slots are ready for a switchover."
        ),
    ] = False,
    standby: Annotated[
        list[str] | None,
        typer.Option(
            "--standby", metavar="DSN", help="A standby to check. Can be repeated."
        ),
    ] = None,
    sample: Sample = SAMPLE,
    limit: LimitTexts = None,
) -> None:
    """Check slots as a Nagios-style plugin: one line and an exit code."""
    limits = _limits(limit, warning, critical)
    limit_s = read_seconds(time_limit, "-t")
    if is_failover:
        checking = _failover(target, standby or [], names or [], limit_s=limit_s)
        raise typer.Exit(_report(*asyncio.run(checking)))
    if standby:
        raise BadUsage("--standby requires --failover")
    sample_s = read_seconds(sample, "--sample")
    reading, history = asyncio.run(
        sample_slots(target, sample_s=sample_s, limit_s=limit_s)
    )
    slots = diagnoses(reading, history, limits, names or ())
    found = [(finding, "server") for finding in server_health(reading, limits)]
    found += [(_missing(name), name) for name in names or () if not reading.slot(name)]
    found += [(finding, slot.slot.name) for slot in slots for finding in slot.findings]
    numbers = " ".join(_numbers(slot, limits) for slot in slots)
    raise typer.Exit(_report(found, _healthy_summary(slots), numbers))


def _limits(
    texts: list[str] | None, warning: str | None, critical: str | None
) -> Limits:
    """Read the thresholds; ``-w`` and ``-c`` set retained WAL or its budget share."""
    if warning is None and critical is None:
        return read_limits(texts)
    limits = read_limits(texts, dict.fromkeys(_SIZE_LIMITS, "off"))
    given: dict[str, dict[str, Any]] = {"retained": {}, "budget": {}}
    try:
        for level, text in (("warning", warning), ("critical", critical)):
            if text is not None and text.strip().endswith("%"):
                given["budget"][level] = parse_share(text)
            elif text is not None:
                given["retained"][level] = parse_bytes(text)
        thresholds: dict[str, Any] = {
            name: replace(limits.of_kind(name), **levels)
            for name, levels in given.items()
        }
    except ValueError as exc:
        raise BadUsage(f"-w, -c: {exc}") from None
    return replace(limits, **thresholds)


def _missing(name: str) -> Finding:
    text = "does not exist: new changes are not retained"
    remedy = f"`slots create {name}`, or stop checking it"
    if name in relay_slots():
        remedy = "`cdc check` shows how to recreate it"
    return Finding(Kind.MISSING, Level.CRITICAL, text, remedy)


def _report(found: Iterable[_Found], well: str, numbers: str = "") -> int:
    """Print the line; return the exit code."""
    worst_first = sorted(found, key=lambda pair: -pair[0].level)
    level = worst_first[0][0].level if worst_first else Level.OK
    text = "; ".join(
        f"{finding.level.word}: {subject}: {finding.text} ({finding.remedy})"
        for finding, subject in worst_first
    )
    # In plugin output, "|" starts the performance data and a newline ends the line.
    line = " ".join((text or well).replace("|", "/").split())
    echo(f"{TITLE} {level.name} - {line}" + (f" | {numbers}" if numbers else ""))
    return int(level)


def _healthy_summary(slots: Sequence[Diagnosis]) -> str:
    if not slots:
        return "there are no replication slots"
    most = max(slots, key=lambda diagnosis: diagnosis.retained_bytes or 0)
    count = counted(len(slots), "slot")
    size = show_bytes(most.retained_bytes or 0)
    return f"{count}, most WAL retained by {most.slot.name}: {size}"


def _numbers(found: Diagnosis, limits: Limits) -> str:
    """Return a slot's performance data: value;warning;critical;minimum."""
    name, retained, left = found.slot.name, found.retained_bytes, found.budget
    if retained is None:
        return f"'{name}_retained'=U"
    bounds, scale = limits.retained, 1
    if left is not None and bounds.is_off:
        bounds, scale = limits.budget, retained + left.safe_bytes
    first, second = (
        "" if bound is None else f"{bound * scale:.0f}"
        for bound in (bounds.warning, bounds.critical)
    )
    numbers = f"'{name}_retained'={retained}B;{first};{second};0;"
    lag = found.lag_bytes
    return numbers if lag is None else f"{numbers} '{name}_lag'={lag}B;;;0;"


# ``slots check --failover`` finds problems that stay hidden until a switchover. A
# failover slot (Postgres 17 and later) is safe if every standby that may be promoted
# has a synced, persistent and valid copy, and if consumers receive nothing that the
# standby lacks (synchronized_standby_slots).

_SINCE: Final = 17


async def _failover(
    target: Target, standbys: Sequence[str], names: Sequence[str], *, limit_s: float
) -> tuple[list[_Found], str]:
    """Check that the failover slots would survive a switchover.

    Returns the problems found, and a summary to print if there are none. ``target`` is
    the primary; its password file or password command is also used for the standbys.
    """
    primary, _ = await sample_slots(target, limit_s=limit_s)
    if primary.server.major < _SINCE:
        raise ServerRefused(
            "failover slots need Postgres 17 or later",
            hint="on older servers the high-availability tool copies slots",
        )
    if primary.server.is_in_recovery:
        raise ServerRefused(
            f"{address(target)} is a standby",
            hint="pass the primary's address in --dsn",
        )
    slots = [
        slot
        for slot in primary.slots
        if slot.failover and (not names or slot.name in names)
    ]
    found = [*_not_copied(primary, names), *_of_primary(primary, slots)]
    for dsn in standbys:
        standby = replace(target, dsn=SecretStr(dsn))
        reading, _ = await sample_slots(standby, limit_s=limit_s)
        found += _of_standby(reading, address(standby), primary, slots)
    if not standbys:
        text, remedy = "no standby was checked", "pass --standby DSN for each one"
        found.append(_found("standbys", text, remedy, Level.WARNING))
    ready = counted(len(slots), "failover slot is", "failover slots are")
    return found, f"{ready} ready on {counted(len(standbys), 'standby')}"


def _not_copied(primary: Reading, names: Sequence[str]) -> Iterator[_Found]:
    remedy = "on a replication connection: ALTER_REPLICATION_SLOT {} (FAILOVER true)"
    if not names and not any(slot.failover for slot in primary.slots):
        text = "no slot is a failover slot: a switchover loses all of them"
        yield _found("server", text, remedy.format("NAME"))
    for name in names:
        slot = primary.slot(name)
        if slot is None:
            yield _found(
                name, "does not exist on the primary", f"`slots create {name}`"
            )
        elif not slot.failover:
            text = "is not a failover slot: a switchover loses it"
            yield _found(name, text, remedy.format(name))


def _of_primary(primary: Reading, slots: Sequence[Slot]) -> Iterator[_Found]:
    for slot in slots:
        if slot.is_lost:
            yield _found(slot.name, "is lost", f"`slots why {slot.name}`")
    awaited = primary.server.synchronized_standby_slots or ()
    if not awaited:
        physical = ", ".join(
            slot.name
            for slot in primary.slots
            if slot.active and not slot.is_logical and not slot.temporary
        )
        yield _found(
            "server",
            "synchronized_standby_slots is empty: consumers can receive changes that a"
            " failover then loses",
            alter_system("synchronized_standby_slots", f"'{physical or 'SLOT'}'"),
            Level.WARNING,
        )
    for name in awaited:
        if problem := standby_problem(primary, name):
            text = f"{problem}, and failover slots wait for it"
            remedy = "start that standby, or remove its slot from the list"
            yield _found(name, f"{text} (synchronized_standby_slots)", remedy)


def _of_standby(
    standby: Reading, where: str, primary: Reading, slots: Sequence[Slot]
) -> Iterator[_Found]:
    if not standby.server.is_in_recovery:
        yield _found(where, "is not a standby", "pass a standby's address in --standby")
        return
    for slot in slots:
        problem = _copy_problem(slot, standby.slot(slot.name), primary)
        if problem is not None:
            text, remedy = problem
            yield _found(slot.name, f"{text} at {where}", remedy)


def _copy_problem(
    slot: Slot, copy: Slot | None, primary: Reading
) -> tuple[str, str] | None:
    if copy is None:
        return "has no copy", SYNC_SETTINGS
    if not copy.synced:
        text = "cannot be synchronized: a local slot of the same name exists"
        return text, f"drop it there: `slots drop {slot.name} --dsn <standby>`"
    if copy.is_lost:
        text = f"has an invalidated copy ({copy.invalidation_reason})"
        remedy = "see the standby's log; the copy is recreated once the cause is fixed"
        return text, remedy
    if copy.temporary:
        text = "has a copy that is not persistent yet"
        remedy = "wait for its consumer to advance the slot past the standby's"
        return text, f"{remedy} position"
    confirmed, copied = slot.confirmed_flush_lsn, copy.confirmed_flush_lsn
    behind = 0 if confirmed is None or copied is None else confirmed - copied
    if behind > primary.server.max_wal_bytes:
        text = f"has a copy that is {behind} bytes behind"
        return text, "check why the standby's slot sync worker is lagging"
    return None


def _found(
    subject: str, text: str, remedy: str, level: Level = Level.CRITICAL
) -> _Found:
    return Finding(Kind.FAILOVER, level, text, remedy), subject
