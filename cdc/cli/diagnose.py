"""``cdc status``, ``audit`` and ``trace``."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, TypeAlias
from urllib.parse import quote

import typer

from cdc.cli.output import print_json, step_progress
from cdc.cli.startup import (
    Json,
    configure_logging,
    load_settings_and_warn,
    parse_time,
    run_to_end,
    tune_garbage_collector,
)
from cdc.errors import ExitCode, SettingsError
from slots.program import echo

if TYPE_CHECKING:
    from cdc.audit.report import Report
    from cdc.table.snapshot.bounds import Since

commands = typer.Typer()

_STDOUT: Final = Path("-")

Timeout: TypeAlias = Annotated[
    str, typer.Option(metavar="TIME", help="How long to wait for each server.")
]


@commands.command(
    epilog="Example: cdc status --json | jq .problems\n\n"
    f"Exits with 0 only when healthy, otherwise with {ExitCode.UNHEALTHY}."
)
def status(timeout: Timeout = "15s", as_json: Json = False) -> None:
    """Show whether the relay is running and healthy, or why it stopped.

    Read-only; it needs neither a running relay nor its HTTP endpoint.
    """
    from cdc.app.diagnostics import relay_status
    from cdc.audit.status_output import status_document, status_lines

    limit_s = _timeout(timeout)
    settings = load_settings_and_warn()
    configure_logging(settings, only_errors=True)
    found = run_to_end(relay_status(settings, limit_s))
    if as_json:
        print_json(status_document(found))
    else:
        echo(*status_lines(found))
    if found.problems:
        raise typer.Exit(int(ExitCode.UNHEALTHY))


@commands.command(
    epilog="Example: cdc audit --incremental --metrics audit.prom\n\n"
    f"Exits with {ExitCode.FINDINGS} on findings, and if --shadow could compare no row."
)
def audit(
    *,
    since: Annotated[
        str | None,
        typer.Option(
            metavar="TIME|ID|LSN",
            help="Only rows since this time, age (6h), id or LSN.",
        ),
    ] = None,
    incremental: Annotated[
        bool,
        typer.Option(
            "--incremental",
            help="Only rows since the last incremental audit without findings.",
        ),
    ] = False,
    state: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="State file; implies --incremental. Default: .cdc-audit-RELAY.json.",
        ),
    ] = None,
    metrics: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Write Prometheus metrics; - is stdout."),
    ] = None,
    strict: Annotated[
        bool,
        typer.Option(
            "--strict",
            help="Also fail on duplicates and reordering that the guarantee permits.",
        ),
    ] = False,
    limit: Annotated[
        int,
        typer.Option(
            metavar="N", min=0, help="Findings to list per kind; all are counted."
        ),
    ] = 1000,
    shadow: Annotated[
        bool,
        typer.Option(
            "--shadow",
            help="Before a switch: compare another publisher's records with those that"
            " walferry would write. Needs no slot or position.",
        ),
    ] = False,
    ignored_headers: Annotated[
        list[str] | None,
        typer.Option(
            "--ignore-header",
            metavar="NAME",
            help="With --shadow: do not compare this header. Can be repeated.",
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Find missing, duplicated, different and reordered events.

    Compares the outbox with the sink's contents. Read-only; the relay may keep running.
    """
    from cdc.app.diagnostics import AuditRequest, audit_outbox
    from cdc.audit.files import require_writable
    from cdc.wiring import relay_name

    has_other_options = bool(incremental or state or metrics or strict)
    _check_mode(
        shadow=shadow,
        has_other_options=has_other_options,
        ignores=bool(ignored_headers),
    )
    if shadow:
        _shadow(_since(since), ignored_headers or [], limit, as_json=as_json)
        return
    prints_metrics = metrics == _STDOUT
    if prints_metrics and as_json:
        raise SettingsError(
            "--metrics - and --json both need stdout", hint="choose one"
        )
    settings = load_settings_and_warn()
    if incremental and state is None:
        state = Path(f".cdc-audit-{quote(relay_name(settings), safe='')}.json")
    if state:
        require_writable(state, "--state")
    if metrics and not prints_metrics:
        require_writable(metrics, "--metrics")
    request = AuditRequest(
        since=_since(since), state=state, is_strict=strict, limit=limit
    )
    configure_logging(settings, only_errors=True)
    tune_garbage_collector()
    with step_progress() as on_progress:
        report = run_to_end(audit_outbox(settings, request, on_progress))
    _print_report(report, metrics, as_json=as_json)
    if report.violations:
        raise typer.Exit(int(ExitCode.FINDINGS))


@commands.command(
    epilog="Example: cdc trace --key order-17 --inbox postgresql://ops@db/billing\n\n"
    f"Exits with {ExitCode.NOT_FOUND} if no such event is found."
)
def trace(
    event_id: Annotated[
        str | None, typer.Argument(metavar="ID", help="The event's id.")
    ] = None,
    *,
    key: Annotated[
        str | None,
        typer.Option(
            "--key", metavar="KEY", help="Trace the events with this key instead."
        ),
    ] = None,
    last: Annotated[
        int,
        typer.Option(
            metavar="N", min=1, help="How many of a key's newest events to trace."
        ),
    ] = 50,
    inbox: Annotated[
        list[str] | None,
        typer.Option(metavar="DSN", help="A consumer's database. Can be repeated."),
    ] = None,
    since: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="Search the sink from this time or age. Default: the event's time.",
        ),
    ] = None,
    max_records: Annotated[
        int,
        typer.Option(
            metavar="N", min=1, help="Records to read per search of the sink."
        ),
    ] = 200_000,
    timeout: Timeout = "60s",
    as_json: Json = False,
) -> None:
    """Follow an event from its commit to the sink and its consumers.

    Read-only; the relay may keep running.
    """
    from pydantic import SecretStr

    from cdc.app.diagnostics import trace_events
    from cdc.audit.trace import TraceRequest
    from cdc.audit.trace_output import trace_document, trace_lines
    from slots.postgres import Target

    event_id, start = (event_id or "").strip() or None, _since(since)
    _check_subject(event_id, key)
    if start is not None and start.at_ms is None:
        raise SettingsError(
            "--since needs a time", hint="write 2026-01-31T12:00Z or 6h"
        )
    settings = load_settings_and_warn()
    request = TraceRequest(
        event_id=event_id,
        key=key,
        last=last,
        since_ms=start.at_ms if start else None,
        max_records=max_records,
        limit_s=_timeout(timeout),
        inboxes=[Target(dsn=SecretStr(dsn), may_be_pooled=True) for dsn in inbox or ()],
        topic_prefix=settings.outbox.topic.partition("{")[0],
    )
    configure_logging(settings, only_errors=True)
    found = run_to_end(trace_events(settings, request))
    if as_json:
        print_json(trace_document(found))
    else:
        echo(*trace_lines(found))
    if found.problems or not found.is_found:
        raise typer.Exit(
            int(ExitCode.REQUIREMENT if found.problems else ExitCode.NOT_FOUND)
        )


def _check_mode(*, shadow: bool, has_other_options: bool, ignores: bool) -> None:
    if shadow and has_other_options:
        raise SettingsError(
            "--shadow cannot be combined with --incremental, --state, --metrics or"
            " --strict",
            hint="use --since to compare fewer rows",
        )
    if ignores and not shadow:
        raise SettingsError("--ignore-header needs --shadow")


def _shadow(
    since: Since | None, ignored_headers: list[str], limit: int, *, as_json: bool
) -> None:
    from cdc.audit.shadow import shadow_audit
    from cdc.wiring import relay_of, sink_of

    settings = load_settings_and_warn()
    configure_logging(settings, only_errors=True)
    config, sink = relay_of(settings), sink_of(settings)
    with step_progress() as on_progress:
        report = run_to_end(
            shadow_audit(
                config,
                sink,
                since=since,
                ignored_headers=ignored_headers,
                limit=limit,
                on_progress=on_progress,
            )
        )
    if as_json:
        print_json(report.document())
    else:
        echo(*report.lines())
    if report.result != "equal":
        raise typer.Exit(int(ExitCode.FINDINGS))


def _print_report(report: Report, metrics: Path | None, *, as_json: bool) -> None:
    from cdc.audit.files import replace_file

    if as_json:
        print_json(report.document())
    else:
        echo(*report.lines(), err=metrics == _STDOUT)
    if metrics == _STDOUT:
        echo(*report.metrics().decode().splitlines())
    elif metrics:
        replace_file(metrics, report.metrics())


def _check_subject(event_id: str | None, key: str | None) -> None:
    if (event_id is None) == (key is None):
        raise SettingsError(
            "give either an event id or --key",
            hint="cdc trace ID, or cdc trace --key KEY",
        )
    try:
        (event_id or key or "").encode()
    except UnicodeError:
        raise SettingsError(
            "the id or key is not valid UTF-8", hint=r"write a bytea key as \x00ff"
        ) from None


def _timeout(text: str) -> float:
    seconds = parse_time(text, "--timeout")
    if seconds <= 0:
        raise SettingsError("--timeout must be more than 0")
    return seconds


def _since(text: str | None) -> Since | None:
    """Parse a bound. An age needs its unit, since a bare number is an event id."""
    import re
    from datetime import UTC, datetime, timedelta

    from cdc.table.snapshot.bounds import Since, parse_since

    if text is None:
        return None
    now = datetime.now(UTC)
    if re.fullmatch(r"\s*[\d.]{1,9} ?(s|m|min|h|d)\s*", text):
        age_s = min(parse_time(text, "--since"), now.timestamp())
        return Since(now - timedelta(seconds=age_s))
    return parse_since(text)
