"""``walferry inbox parked``."""

import json
import sys
from datetime import timedelta
lazy from argparse import ArgumentParser, Namespace

from walferry.cli.arguments import Commands, printable
from walferry.cli.database import query, require_consumer
from walferry.cli.status import HAS_PARKED
from walferry.errors import UsageError
from walferry.inbox.operating import stored_messages
from walferry.inbox.tables import in_schema
lazy from walferry.inbox.operating.stored_messages import Details
lazy from walferry.inbox.status import ParkedEvent


def add_to(commands: Commands) -> list[ArgumentParser]:
    about = f"list parked events, and exit with {HAS_PARKED} if there are any"
    parked = commands.add_parser("parked", help=about, description=about)
    parked.add_argument("--consumer", help="list only this consumer's events")
    parked.add_argument(
        "--limit", type=int, default=100, help="the most to list (default: %(default)s)"
    )
    parked.add_argument(
        "--all", action="store_true", help="include events that have attempts left"
    )
    parked.add_argument("--json", action="store_true", help="print JSON")
    parked.set_defaults(run=_parked)
    return [parked]


def _parked(options: Namespace) -> tuple[int, str]:
    if options.limit < 1:
        raise UsageError(f"--limit must be 1 or more, not {options.limit}")
    tables = in_schema(options.schema)
    steps = stored_messages.summarize(
        tables, options.consumer, options.limit, with_retrying=options.all
    )
    parked, retrying, events = query(options.dsn, steps)
    code, listed = 0, []
    if count := parked + retrying * options.all:
        code = HAS_PARKED
        listed = query(options.dsn, stored_messages.details(tables, events))
    else:
        require_consumer(options)
    if options.json:
        found = [_document(*one) for one in listed]
        return code, json.dumps(
            {"parked": parked, "retrying": retrying, "events": found}
        )
    if not (count or sys.stdout.isatty()):
        return code, ""  # cron mails any output
    total = f"{parked} parked" + f", {retrying} retrying" * bool(retrying)
    total += "; raise --limit to see all" * (count > len(events))
    return code, "\n".join([*(_line(*one) for one in listed), total])


def _document(event: ParkedEvent, details: Details) -> dict[str, object]:
    return {
        "consumer": event.consumer,
        "id": event.event_id,
        "type": details.type,
        "key": details.key,
        "topic": event.topic,
        "queue": event.queue,
        "state": "parked" if details.is_parked else "retrying",
        "age_s": event.age_s,
        "attempts": event.attempts,
        "error": event.error,
        "waits_for": details.waits_for,
    }


def _line(event: ParkedEvent, details: Details) -> str:
    age = timedelta(seconds=max(round(event.age_s), 0))
    if event.attempts:
        cause = f"attempt {event.attempts}: {event.error}"
    elif details.waits_for:
        cause = f"waits for event {details.waits_for}"
    else:
        cause = event.error or "waits for a consumer to finish its first attempt"
    line = f"{event.consumer} {event.event_id}  {event.topic}  {age}  {cause}"
    # Last, so that scripts find the other columns where they were.
    line += f"  (type {details.type or 'none'}, key {details.key or 'none':.200})"
    if event.queue:
        line += f"  (queue {event.queue})"
    return printable(line)
