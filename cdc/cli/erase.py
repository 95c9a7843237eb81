"""``cdc erase``."""

import re
import sys
from pathlib import Path
from typing import Annotated, Final

import typer
lazy from pydantic import SecretStr

from cdc.cli.output import print_json
from cdc.cli.startup import (
    DryRun,
    Json,
    Yes,
    configure_logging,
    load_settings_and_warn,
    run_to_end,
)
from cdc.errors import ExitCode, SettingsError
from walferry_base.errors import BadConnectionSettings
from walferry_base.program import echo
from walferry_base.text_files import STDIN, BadTextFile, read_text
lazy from cdc.app.erasure import report, steps
lazy from cdc.settings import Settings
lazy from walferry_base.postgres import Target
lazy from walferry_base.postgres.target import parse

commands = typer.Typer()

_DSN: Final = re.compile(r"postgres(ql)?(\+\w+)?://|\b(host|dbname|password)\s*=")
_QUOTED: Final = re.compile(r'"((?:[^"]|"")*)"')


@commands.command(
    epilog="Example: cdc erase customer 42 --inbox postgresql://ops@db/billing\n\n"
    f"Exits with {ExitCode.UNACKNOWLEDGED} while an event is pending, with"
    f" {ExitCode.FINDINGS} if it leaves one that may be theirs, and with"
    f" {ExitCode.NOT_FOUND} if it finds none."
)
def erase(
    aggregate_type: Annotated[
        str, typer.Argument(metavar="TYPE", help="The aggregates' type.")
    ],
    keys: Annotated[
        list[str] | None, typer.Argument(metavar="KEY", help="Their keys.")
    ] = None,
    *,
    keys_from: Annotated[
        str | None,
        typer.Option(
            metavar="FILE", help="Read keys, one per line; - is standard input."
        ),
    ] = None,
    inbox: Annotated[
        list[str] | None,
        typer.Option(metavar="DSN", help="A consumer's database. Can be repeated."),
    ] = None,
    dry_run: DryRun = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Delete aggregates' events from the outbox, relay and inboxes.

    Delayed, parked, skipped and stored events are then never delivered. Published ones
    stay in the broker. An interrupted run can be repeated.
    """
    request = _request(aggregate_type, keys or [], keys_from, inbox or [])
    settings = load_settings_and_warn()
    configure_logging(settings, only_errors=True)
    found = run_to_end(steps.search(settings, request))
    if not (dry_run or yes):
        found = _confirmed(settings, request, found, err=as_json)
    is_erased = _is_ready(found) and not dry_run
    if is_erased:
        found = run_to_end(steps.erase(settings, request, found))
    if as_json:
        print_json(report.document(found, settings.sink, is_erased=is_erased))
    else:
        echo(*report.event_lines(found, "erased" if is_erased else "would erase"))
        if not found.refusal:
            echo(*report.remainder_lines(found, settings.sink))
    if found.refusal:
        raise found.refusal
    if found.unknown or not found.counts:
        raise typer.Exit(ExitCode.FINDINGS if found.unknown else ExitCode.NOT_FOUND)


def _is_ready(found: report.Found) -> bool:
    return bool(found.counts) and not found.refusal


def _confirmed(
    settings: Settings, request: steps.Request, found: report.Found, *, err: bool
) -> report.Found:
    """List the events and ask. Then search again, and ask again if there are more."""
    while _is_ready(found):
        echo(*report.event_lines(found, "would erase"), err=err)
        if not sys.stdin.isatty():
            # confirm() would print the command, with the passwords in --inbox.
            raise SettingsError(
                "not confirmed, so nothing is erased",
                hint="without a terminal, add --yes",
            )
        typer.confirm("Erase them for good?", abort=True, err=err)
        shown, found = found.counts, run_to_end(steps.search(settings, request))
        if found.counts <= shown:
            break
    return found


def _request(
    aggregate_type: str, keys: list[str], keys_from: str | None, inboxes: list[str]
) -> steps.Request:
    words = [aggregate_type, *keys]
    if not all(word.strip() for word in (*words, *inboxes)):
        raise SettingsError(
            "the type, a key or an --inbox is empty", hint="is a variable unset?"
        )
    if any(map(_DSN.search, words)):
        raise SettingsError(
            "a key looks like a DSN",
            hint="write --inbox before each DSN; if it is a key, use --keys-from",
        )
    try:
        "".join(words).encode()
    except UnicodeError:
        raise SettingsError(
            "the type or a key is not valid UTF-8", hint=r"write a bytea key as \x00ff"
        ) from None
    if keys_from is not None:
        keys = keys + _read_keys(keys_from)
    if not keys:
        raise SettingsError(
            "give the aggregates' type, and then their keys",
            hint="cdc erase customer 42, or cdc erase customer --keys-from FILE",
        )
    return steps.Request(aggregate_type, keys, [*map(_inbox, dict.fromkeys(inboxes))])


def _inbox(dsn: str) -> Target:
    target = Target(dsn=SecretStr(dsn), may_be_pooled=True)
    try:
        parse(target.dsn)
    except BadConnectionSettings as exc:
        # The default remedy is about the relay's own DSN.
        hint = "" if exc.hint == BadConnectionSettings.hint else exc.hint
        raise SettingsError(f"--inbox: {exc}", hint=hint) from None
    return target


def _read_keys(path: str) -> list[str]:
    """Read one key from each line, in quotation marks if it was exported as CSV."""
    source = STDIN if path == "-" else Path(path)
    try:
        lines = [line.strip() for line in read_text(source).split("\n")]
    except BadTextFile as exc:
        raise SettingsError(f"--keys-from: {exc}", hint=exc.hint) from None
    keys = [
        quoted[1].replace('""', '"') if (quoted := _QUOTED.fullmatch(line)) else line
        for line in lines
    ]
    if not any(keys):
        raise SettingsError(f"--keys-from: {source} has no keys", hint="")
    return [key for key in keys if key]
