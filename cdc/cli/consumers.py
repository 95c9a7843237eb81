"""``cdc consumers``."""

from pathlib import Path
from typing import Annotated

import typer

from cdc.cli.audit_output import STDOUT, print_report, write_metrics
from cdc.cli.startup import (
    Json,
    configure_logging,
    load_settings_and_warn,
    parse_time,
    run_to_end,
)
from cdc.errors import ExitCode, SettingsError
lazy from cdc.app.consumers import read_groups
lazy from cdc.audit.files import require_writable

commands = typer.Typer()


@commands.command(
    epilog="Example: cdc consumers --group billing --max-age 10m\n\n"
    f"Exits with {ExitCode.UNHEALTHY} if a group is too far behind, or unknown."
)
def consumers(
    groups: Annotated[
        list[str] | None,
        typer.Option(
            "--group",
            metavar="NAME",
            help="Show only this group, and fail if the broker lacks it. Can be"
            " repeated.",
        ),
    ] = None,
    topics: Annotated[
        list[str] | None,
        typer.Option(
            "--topic",
            metavar="NAME",
            help="Also count this topic for each --group, even one that has never read"
            " it. Can be repeated.",
        ),
    ] = None,
    max_age: Annotated[
        str | None,
        typer.Option(
            metavar="TIME", help="Fail if an unread event is older than this."
        ),
    ] = None,
    with_rates: Annotated[
        bool,
        typer.Option(
            "--rate",
            help="Look again after 5 seconds, and show each group's rate and when it"
            " will have caught up.",
        ),
    ] = False,
    metrics: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Write Prometheus metrics to this file; - for stdout."
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Show each Kafka, NATS or Redis consumer group's unread events.

    Read-only; it asks the broker, so it sees consumers in any language, alive or dead.
    """
    max_age_s = None if max_age is None else parse_time(max_age, "--max-age")
    if as_json and metrics == STDOUT:
        raise SettingsError(
            "--metrics - and --json both need stdout", hint="choose one"
        )
    for kind, names in ("group", groups), ("topic", topics):
        for name in names or ():
            if not (name and name.isprintable()):
                raise SettingsError(f"--{kind}: {name!r} is not a {kind}'s name")
    if topics and not groups:
        raise SettingsError(
            "--topic needs --group", hint="name the groups that should read the topic"
        )
    if metrics and metrics != STDOUT:
        require_writable(metrics, "--metrics")
    settings = load_settings_and_warn()
    configure_logging(settings, only_errors=True)
    report = run_to_end(
        read_groups(
            settings,
            groups or (),
            expected=topics or (),
            max_age_s=max_age_s,
            with_rates=with_rates,
        )
    )
    print_report(report, metrics, as_json=as_json)
    write_metrics(metrics, report.metrics())
    if not report.is_healthy:
        raise typer.Exit(int(ExitCode.UNHEALTHY))
