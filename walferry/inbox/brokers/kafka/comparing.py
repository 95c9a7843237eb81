"""The transaction that compares a group's labels with the bookmarks in the database.

It covers all partitions of a member's topics, and not only its own. A loss or a second
service thus shows before any member applies an event.
"""

import logging
from secrets import token_hex
from typing import Final, NamedTuple

from walferry.connections import Query, Steps
from walferry.errors import UsageError
from walferry.inbox.brokers import takeover
from walferry.inbox.brokers.kafka import bookmark_rows, bookmarks
from walferry.inbox.brokers.kafka.bookmark_rows import Key
from walferry.inbox.operating import recorded_losses
from walferry.inbox.operating.loss import Loss, worst
lazy from walferry.inbox.brokers.kafka.bookmarks import Bookmark, GroupOffset
lazy from walferry.inbox.brokers.kafka.jumps import Partition
lazy from walferry.inbox.tables import Store

_FIRST_ID: Final = "SELECT (SELECT min(event_id) FROM {taken} WHERE consumer = $1)"
_log: Final = logging.getLogger("walferry.inbox")


class Survey(NamedTuple):
    """What Kafka has answered, which must be before the database is asked.

    Attributes:
        own: the partitions with which the member wants to go on.

    """

    group: str
    offsets: dict[Partition, GroupOffset]
    own: set[Partition]


class Comparison(NamedTuple):
    """The bookmarks of the member's own partitions, and the recorded loss if any."""

    rows: dict[Partition, Bookmark]
    loss: Loss | None


def compare(
    store: Store, survey: Survey, *, has_lost_ids: bool, is_denied: bool
) -> Steps[Comparison | None]:
    """Update the bookmarks, and record any loss; None if there can be no bookmarks."""
    yield from bookmark_rows.begin(store)
    if is_denied or not (yield from bookmark_rows.are_possible(store)):
        if has_lost_ids:
            yield from recorded_losses.record(store, Loss.NO_BOOKMARK)
        return None
    keys = {one: Key(store.consumer, survey.group, *one) for one in survey.offsets}
    groups = {keys[one]: group for one, group in survey.offsets.items()}
    old = yield from bookmark_rows.read(store, groups)
    new_topics = {topic for topic, _ in survey.own} - {key.topic for key in old}
    yield from _require_none_overtaken(store, survey.group, new_topics)
    yield from _require_no_other_service(store, groups)
    is_accepted = yield from recorded_losses.is_accepted(store)
    has_lost_ids = has_lost_ids and not is_accepted
    rows = {
        key: _judged(old[key], groups[key], is_accepted=is_accepted)
        for key in groups.keys() & old
    }
    losses = {row.state for row in rows.values()}
    # A rewind would pass over the partitions that have no bookmark of that time.
    is_complete = all(bookmarks.continues(old.get(key), groups[key]) for key in groups)
    if (has_lost_ids or Loss.BEHIND in losses) and not is_complete:
        losses.add(Loss.NO_BOOKMARK)
    # Even reading the unacknowledged events again could apply undone changes.
    if has_lost_ids and (yield from recorded_losses.has_outbox()):
        losses.add(Loss.BEHIND)
    for key in map(keys.__getitem__, survey.own):
        rows[key] = bookmarks.for_owner(rows.get(key), groups[key], token_hex(4))
        losses.add(rows[key].state)
    changed = {key: row for key, row in rows.items() if row != old.get(key)}
    rows |= yield from bookmark_rows.replace(store, changed)
    if loss := worst(losses):
        yield from recorded_losses.record(store, loss)
    for key, row in changed.items():
        _report(key, row, groups[key])
    return Comparison({one: rows[keys[one]] for one in survey.own}, loss)


def _judged(row: Bookmark, group: GroupOffset, *, is_accepted: bool) -> Bookmark:
    """Mark a bookmark that is behind with its loss, or else with the acceptance."""
    row = bookmarks.with_loss(row, group)
    is_covered = is_accepted and row.state in recorded_losses.LOST_COMMITS
    return row._replace(state=bookmarks.ACCEPT) if is_covered else row


def _require_none_overtaken(store: Store, group: str, topics: set[str]) -> Steps[None]:
    """Raise for another inbox's stored events, if its bookmarks name this group."""
    if not (group and topics):
        return
    rows = yield from takeover.stored_by_others(store, topics)
    keys = [Key(other, group, topic, 0) for other, topic in rows]
    if keys and (found := (yield from bookmark_rows.read(store, keys))):
        other = min(found).inbox
        raise UsageError(takeover.explain(other, store.consumer, "group", group))


def _require_no_other_service(
    store: Store, groups: dict[Key, GroupOffset]
) -> Steps[None]:
    """Raise for another inbox's label, unless that inbox was renamed to this one."""
    labels = {
        key._replace(inbox=group.inbox): group.label
        for key, group in groups.items()
        if group.label and group.inbox and group.inbox != store.consumer
    }
    rows = (yield from bookmark_rows.read(store, labels)) if labels else {}
    for key, label in labels.items():
        is_from_here = key in rows and rows[key].origin == label.origin
        if not is_from_here or (yield Query(store.sql(_FIRST_ID), (key.inbox,)))[0][0]:
            raise UsageError(
                f"the inbox {key.inbox!r} reads {key.topic!r} with the Kafka group"
                f" {key.group!r}, so it and {store.consumer!r} would each miss the"
                " other's events: give this service its own group.id. If it was only"
                f" renamed, keep Inbox({key.inbox!r}). To take the group over without"
                " that inbox's ids and stored events, stop all its members, and run:"
                " kafka-consumer-groups.sh"
                ' --bootstrap-server "$KAFKA" --group "$GROUP" --all-topics'
                " --reset-offsets --to-current --execute"
            )


def _report(key: Key, row: Bookmark, group: GroupOffset) -> None:
    place = f"{key.topic!r}, partition {key.partition}"
    if row.state == Loss.DELETED:
        text = "%s: Kafka has deleted the unread offsets %d to %d"
        _log.error(text, place, row.offset, group.first - 1)
    elif row.state and row.state != bookmarks.ACCEPT:
        text = "%s: the database ends at offset %d, and the group is at %d"
        _log.error(text, place, row.offset, group.offset)
    elif group.label and group.inbox == key.inbox and group.label.origin != row.origin:
        text = "%s was read into another database: going on at offset %d"
        _log.warning(text, place, group.offset)
