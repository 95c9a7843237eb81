"""``walferry inbox rewind``."""

from typing import Final
lazy from argparse import ArgumentParser, Namespace

from walferry.cli.arguments import Commands, agrees, has_terminal, printable
from walferry.cli.database import known_consumers, query, require_consumer
from walferry.connections import Steps
from walferry.errors import UsageError
from walferry.inbox.brokers.kafka import bookmark_rows
from walferry.inbox.brokers.kafka.bookmarks import ACCEPT, REWIND
from walferry.inbox.operating import overview, recorded_losses, stored_messages
from walferry.inbox.operating.loss import Loss
from walferry.inbox.tables import Store, in_schema

_HAS_OUTBOX: Final = (
    "this database also has an outbox. If the consumer reads that outbox's events, a"
    ' rewind applies changes that were undone: see "If the outbox was restored too" in'
    " the manual"
)


def add_to(commands: Commands) -> list[ArgumentParser]:
    about = "make a consumer that waits after a loss read the lost events again"
    rewind = commands.add_parser("rewind", help=about, description=about)
    rewind.add_argument("consumer", help="the inbox's name")
    rewind.add_argument(
        "--accept-loss",
        action="store_true",
        help="go on from the broker's position instead; this works with any broker,"
        " and for lost commits also before the consumer has noticed them",
    )
    rewind.add_argument(
        "-y",
        "--yes",
        action="store_true",
        help="do not ask if the database also has an outbox; with --accept-loss, allow"
        " a name that it does not know",
    )
    rewind.set_defaults(run=_rewind)
    return [rewind]


def _rewind(options: Namespace) -> tuple[int, str]:
    store = Store(in_schema(options.schema), options.consumer, by_key=True)
    if options.accept_loss:
        return 0, _accept(options, store)
    known_consumers(options)
    if not (loss := query(options.dsn, recorded_losses.read(store))):
        raise UsageError(
            f"consumer {store.consumer!r} waits for no rewind. On Kafka, start it"
            " first, so that it compares its bookmarks with its group's offsets."
            ' Elsewhere, follow "After a restore" in the manual'
        )
    if loss != Loss.BEHIND:
        raise UsageError(f"cannot rewind: {loss.explain(store.consumer)}")
    if not (options.yes or _may_rewind(options.dsn)):
        return 1, "nothing was rewound"
    rows = query(options.dsn, bookmark_rows.decide(store, REWIND))
    lines = (
        printable(f"{key.topic}, partition {key.partition}: from offset {row.offset}")
        for key, row in sorted(rows.items())
    )
    return 0, "\n".join(lines) or "reading again from the group's offsets"


def _accept(options: Namespace, store: Store) -> str:
    if not (options.yes or query(options.dsn, _may_be_any_name(store))):
        try:
            require_consumer(options)
        except UsageError as error:
            raise UsageError(f"{error}. If the name is right, pass --yes") from None
    if query(options.dsn, _is_offset_inbox(store)):
        return "it is an OffsetInbox, which never waits"
    query(options.dsn, recorded_losses.accept(store))
    query(options.dsn, bookmark_rows.decide(store, ACCEPT))
    return "going on from the broker's position"


def _is_offset_inbox(store: Store) -> Steps[bool]:
    # The role of a consumer without bookmarks may not read the offsets.
    if not (yield from bookmark_rows.are_possible(store)):
        return False
    return store.consumer in (yield from overview.with_offsets(store.tables))


def _may_be_any_name(store: Store) -> Steps[bool]:
    """Return whether an unknown name is no sign of a typo, as in a new database.

    That is so if no other consumer is left whose loss the operator could mean.
    """
    names = yield from stored_messages.consumers(store.tables)
    for name in names or ():
        if not (yield from recorded_losses.is_accepted(store._replace(consumer=name))):
            return False
    return True


def _may_rewind(dsn: str) -> bool:
    if not query(dsn, recorded_losses.has_outbox()):
        return True
    if not has_terminal():
        raise UsageError(f"{_HAS_OUTBOX}. To rewind all the same, pass --yes")
    return agrees(f"Warning: {_HAS_OUTBOX}.\nRewind? [y/N] ")
