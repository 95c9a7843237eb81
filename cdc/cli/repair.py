"""``cdc resnapshot``, ``adopt`` and ``replay``."""

from __future__ import annotations

import codecs
import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypeAlias, TypeVar

import typer

from cdc.cli.allocator import pin_mmap_threshold
from cdc.cli.output import print_json
from cdc.cli.startup import (
    DryRun,
    Json,
    Yes,
    ask,
    configure_logging,
    load_settings_and_warn,
    parse_time,
    run_to_end,
    tune_garbage_collector,
)
from cdc.cli.unattended import ask_or_warn
from cdc.errors import ExitCode, SettingsError
from slots.lsn import Lsn
from slots.program import echo
from slots.text import counted, printable

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator
    from contextlib import AbstractContextManager

    from cdc.recovery.progress import Progress
    from cdc.recovery.replay import ReplayRequest
    from cdc.settings import Settings

T = TypeVar("T")

commands = typer.Typer()

Park: TypeAlias = Annotated[
    bool,
    typer.Option(
        "--park", help="Do not stop at rejected rows: use CDC_ON_REFUSED=park."
    ),
]

Wait: TypeAlias = Annotated[
    str, typer.Option(metavar="TIME", help="How long to wait for open transactions.")
]


@commands.command(
    epilog="Example: cdc adopt --accept-gap 16/B374D848\n\nCopy the LSN from the"
    " stopped relay's error message."
)
def adopt(
    accept_gap: Annotated[
        str | None,
        typer.Option(
            "--accept-gap",
            metavar="LSN",
            help="Stay on this server and continue at this position, skipping the"
            " events before it.",
        ),
    ] = None,
    accept_losses: Annotated[
        bool,
        typer.Option(
            "--accept-losses",
            help="Only clear the alarms for lost events, once they are dealt with.",
        ),
    ] = False,
    yes: Yes = False,
) -> None:
    """Switch to a new server, or skip events (--accept-gap).

    Skipped events are not published; `cdc recover` publishes them instead.
    """
    from cdc.sources.registry import source_of
    from cdc.wiring import relay_name, sink_of

    if accept_losses and accept_gap is not None:
        raise SettingsError("--accept-gap and --accept-losses cannot be combined")
    settings = load_settings_and_warn()
    lsn = None if accept_gap is None else _lsn(accept_gap)
    relay = f"Relay {relay_name(settings)}"
    if accept_losses:
        ask(f"{relay}: Clear the alarms for lost events?", yes=yes)
    elif lsn is None:
        ask(f"{relay}: Continue on this server?", yes=yes)
    else:
        # The relay's error suggests this command without --yes, so do not require it.
        ask(f"{relay}: Skip the events before {lsn}?", yes=yes)
    configure_logging(settings, only_errors=True)
    source, positions = source_of(settings), sink_of(settings).positions
    for line in run_to_end(
        _pausing(settings, partial(source.accept_losses, positions))
        if accept_losses
        else source.adopt(positions, lsn)
    ):
        echo(printable(line))


@commands.command(
    epilog="Example: cdc resnapshot --dry-run\n\nStop the relay and its standbys first."
    " Published events keep their ids and get the header cdc.replay."
)
def resnapshot(
    since: Annotated[
        str | None,
        typer.Option(
            metavar="TIME|ID|LSN",
            help="Start at this time, id or LSN instead of the stored position.",
        ),
    ] = None,
    every: Annotated[
        bool, typer.Option("--all", help="Read every row of the table.")
    ] = False,
    dry_run: DryRun = False,
    wait: Wait = "60s",
    park: Park = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Replace a lost slot, and publish the rows that may be missing."""
    from cdc.sources.slot.recovery.automatic_resnapshot import report_lines
    from cdc.sources.slot.recovery.resnapshot import Resnapshot, ResnapshotRequest
    from cdc.wiring import relay_name, relay_of, sink_of

    bounds, wait_s = bounds_of(since, every=every), wait_seconds(wait)
    settings = settings_with(park=park)
    if settings.source != "slot":
        raise SettingsError(
            "`cdc resnapshot` replaces a lost slot, and"
            f" a {settings.source} relay has none",
            hint="to publish rows that may be missing: cdc recover",
        )
    may_drop = yes
    if not dry_run and not yes and sys.stdin.isatty():
        name = settings.slot.name
        question = (
            f"Relay {relay_name(settings)}: drop slot {name} and create a new one?"
        )
        may_drop = typer.confirm(printable(question), abort=True)
    request = ResnapshotRequest(
        bounds=bounds, may_drop=may_drop, dry_run=dry_run, slot_timeout_s=wait_s
    )
    tune_garbage_collector()
    pin_mmap_threshold()
    with _progress(settings, "resnapshot", as_json=as_json) as on_progress:
        made = Resnapshot(relay_of(settings), sink_of(settings), request, on_progress)
        report = run_to_end(made.run())
    if as_json:
        print_json(report.facts())
        return
    for line in report_lines(report):
        echo(line)


@commands.command(epilog="Example: cdc replay --since 2026-01-31T12:00Z --key order-17")
def replay(
    since: Annotated[
        str | None,
        typer.Option(
            metavar="TIME|ID|LSN", help="Only rows since this time, id or LSN."
        ),
    ] = None,
    until: Annotated[
        str | None,
        typer.Option(
            metavar="TIME|ID",
            help="Only rows up to this time or id. A date means 00:00 UTC.",
        ),
    ] = None,
    key: Annotated[
        str | None,
        typer.Option("--key", metavar="KEY", help="Only rows with this key."),
    ] = None,
    ids: Annotated[
        list[str] | None,
        typer.Option("--id", metavar="ID", help="Only this event. Can be repeated."),
    ] = None,
    ids_from: Annotated[
        str | None,
        typer.Option(
            metavar="FILE", help="Read ids, one per line; - is standard input."
        ),
    ] = None,
    table: Annotated[
        str | None, typer.Option(metavar="NAME", help="Only rows of this outbox table.")
    ] = None,
    unproven: Annotated[
        bool,
        typer.Option(
            "--unproven",
            help="Only rows that were skipped or may never have been published, which"
            " `cdc prune` keeps. Running relays pause meanwhile.",
        ),
    ] = False,
    park: Park = False,
    dry_run: DryRun = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Publish rows of the outbox table again.

    The records have the header cdc.replay.
    """
    from cdc.recovery.replay import ReplayRequest
    from cdc.recovery.replay import replay as publish_again
    from cdc.sources.registry import source_of
    from cdc.wiring import relay_of, sink_of

    if ids_from is not None:
        ids = [*(ids or ()), *_read_ids(ids_from)]
    request = ReplayRequest(
        since=since,
        until=until,
        key=key,
        ids=ids,
        table=table,
        unproven=unproven,
        dry_run=dry_run,
    )
    request.check()
    settings = settings_with(park=park)
    if not dry_run:
        ask_or_warn("Publish these rows again?", yes=yes)
    tune_garbage_collector()
    pin_mmap_threshold()
    with _progress(settings, "replay", as_json=as_json) as on_progress:
        run_id, progress = run_to_end(
            publish_again(
                relay_of(settings),
                sink_of(settings),
                request,
                on_progress,
                unproven=lambda run: _pausing(
                    settings, partial(source_of(settings).replay_unproven, run)
                ),
            )
        )
    if as_json:
        print_json({"run_id": run_id, "dry_run": dry_run} | progress.facts())
    else:
        echo(*_replay_lines(request, run_id, progress))
    if ids and progress.withheld:
        raise typer.Exit(int(ExitCode.UNACKNOWLEDGED))


def _progress(
    settings: Settings, command: str, *, as_json: bool
) -> AbstractContextManager[Callable[[Progress], None]]:
    from cdc.cli.recovery_output import recovery_progress

    # Scripts read the log of these commands, which names each row that was left out.
    with_log = as_json or not sys.stderr.isatty()
    return recovery_progress(settings, command, with_log=with_log)


def _replay_lines(
    request: ReplayRequest, run_id: str, progress: Progress
) -> Iterator[str]:
    from cdc.sources.slot.recovery.automatic_resnapshot import withheld_lines
    from cdc.table.snapshot.bounds import is_date

    verb = "would be published" if request.dry_run else "published"
    yield f"{counted(progress.published, 'row')} {verb}, {progress.size_bytes} bytes"
    if progress.present:
        yield f"{counted(progress.present, 'row')} already in the sink"
    yield from withheld_lines(progress)
    if not progress.total and not request.unproven:
        yield f"no row matches {request.described()}"
    if is_date(request.until or ""):
        yield f"--until {request.until} means 00:00 UTC: that day is not included"
    if progress.published and not request.dry_run:
        yield f"each has the header cdc.replay: {run_id}"


def _read_ids(path: str) -> list[str]:
    try:
        data = sys.stdin.buffer.read() if path == "-" else Path(path).read_bytes()
        is_wide = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        lines = data.decode("utf-16" if is_wide else "utf-8-sig").split("\n")
    except (OSError, UnicodeError) as exc:
        raise SettingsError(f"--ids-from {path}: {exc}") from None
    return [line.strip() for line in lines if line.strip()]


def bounds_of(since: str | None, *, every: bool) -> dict[str, str]:
    """Return ``--since`` or ``--all`` as the bounds of a resnapshot."""
    if since is not None and every:
        raise SettingsError("--since and --all cannot be combined")
    return {"all": ""} if every else {} if since is None else {"since": since}


def wait_seconds(text: str) -> float:
    """Parse ``--wait``."""
    wait_s = parse_time(text, "--wait")
    if wait_s < 1:
        raise SettingsError("--wait: must be at least 1s")
    return wait_s


async def _pausing(settings: Settings, work: Callable[[], Awaitable[T]]) -> T:
    from cdc.sources.pause import relays_paused
    from cdc.wiring import relay_of

    async with relays_paused(relay_of(settings)):
        return await work()


def settings_with(*, park: bool) -> Settings:
    """Load the settings, and apply ``--park``."""
    settings = load_settings_and_warn()
    return settings.model_copy(update={"on_refused": "park"}) if park else settings


def _lsn(text: str) -> Lsn:
    try:
        return Lsn.parse(text)
    except ValueError as exc:
        raise SettingsError(
            f"--accept-gap: {exc}", hint="copy the LSN from the relay's error message"
        ) from None
