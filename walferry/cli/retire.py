"""``walferry inbox retire``."""

import shlex
import sys
from typing import Final
lazy from argparse import ArgumentParser, Namespace

from walferry.cli.arguments import Commands, agrees, has_terminal
from walferry.cli.database import query, require_consumer
from walferry.errors import UsageError
from walferry.inbox.operating import retiring
from walferry.inbox.tables import in_schema
lazy from walferry.inbox.operating.retiring import Holdings

_UNSEEN: Final = (
    "This command cannot see an instance that is quiet or paused, or an OffsetInbox."
    " One that still runs would go on without its ids, and could apply events again."
)


def add_to(commands: Commands) -> list[ArgumentParser]:
    about = "delete all that the inbox has of a stopped consumer"
    description = f"{about}. Stop every instance first. {_UNSEEN}"
    retire = commands.add_parser("retire", help=about, description=description)
    retire.add_argument("consumer", help="the inbox's name")
    retire.add_argument(
        "--force",
        action="store_true",
        help="even if it has stored events, or was active in the last ten minutes",
    )
    retire.add_argument(
        "-y", "--yes", action="store_true", help="do not ask; needed without a terminal"
    )
    retire.set_defaults(run=_retire)
    return [retire]


def _retire(options: Namespace) -> tuple[int, str]:
    tables, name = in_schema(options.schema), options.consumer
    found = query(options.dsn, retiring.survey(tables, name))
    if not found.has_rows:
        try:
            require_consumer(options)
        except UsageError as error:  # or an earlier run has retired it
            sys.stderr.write(f"warning: {error}\n")
        return 0, "nothing to delete"
    _require_stopped(options, found)
    sys.stdout.write(
        f"To delete for {name!r}: {found.ids} ids, {found.stored} stored events,"
        f" {found.versions} versions, {found.offsets} offsets and bookmarks, and any"
        f" pause.\n{_UNSEEN}\n"
    )
    sys.stdout.flush()
    if not options.yes:
        if not has_terminal():
            raise UsageError("nothing was deleted: without a terminal, pass --yes")
        if not agrees("Is every instance stopped, and should this be deleted? [y/N] "):
            return 1, "nothing was deleted"
        # The question may have been open for long.
        _require_stopped(options, query(options.dsn, retiring.survey(tables, name)))
    if not query(options.dsn, retiring.delete(tables, name, with_stored=options.force)):
        return 1, (
            f"{name!r} is not retired: it wrote new rows while its old ones were"
            " deleted. Stop every instance, and repeat the command"
        )
    return 0, (
        f"{name!r} is retired. Now delete its group, queue or subscription in the"
        " broker, its cron lines, and its audit's metrics file"
    )


def _require_stopped(options: Namespace, found: Holdings) -> None:
    objections, name = [], options.consumer
    if found.stored:
        objections.append(
            f"It has {found.stored} stored events, which may be their only copy: list"
            f" them with `walferry inbox parked --all --consumer {shlex.quote(name)}`,"
            " and retry or discard them."
        )
    if found.quiet_s < retiring.QUIET_S:
        objections.append(
            f"It was active {max(found.quiet_s, 0):.0f} s ago: stop every instance, and"
            " wait ten minutes."
        )
    if objections and not options.force:
        raise UsageError(
            f"nothing of {name!r} was deleted. {' '.join(objections)} To retire it"
            " regardless, pass --force"
        )
