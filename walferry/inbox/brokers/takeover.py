"""Rejects a new inbox name that would overtake the events that another has stored.

Suppose that billing has parked an ``OrderPlaced``, and comes back as invoicing, on the
same queue or group. The broker counts that event as acknowledged, and invoicing sees no
row of its own, so it would apply the order's ``OrderPaid`` and never the parked event.
"""

# ruff: noqa: S608 - statements are composed from constants

import logging
import shlex
from collections.abc import Collection
from typing import Final

from walferry.connections import Query, Rows, Steps
from walferry.errors import UsageError
from walferry.inbox import states
lazy from walferry.inbox.tables import Store

_OF_OTHERS: Final = f"{{failed}} AS f WHERE consumer <> $1 AND {states.is_stored('f')}"
_FROM_TOPICS: Final = f"""
SELECT DISTINCT consumer, topic FROM {_OF_OTHERS} AND topic = ANY (CAST($2 AS text[]))
"""
# A stream can have many groups, and a row does not name its own. By default, a group
# has its inbox's name.
_FROM_QUEUE: Final = f"""
SELECT min(consumer) FROM {_OF_OTHERS} AND {states.has_mark("f", "$2")}
    AND CAST($3 AS text) IN ('', consumer)
"""
# A pause or an accepted loss can precede the first start.
_ANY_ID: Final = """
SELECT true FROM {taken} WHERE consumer = $1 AND NOT starts_with(event_id, 'walferry-')
ORDER BY event_id LIMIT 1
"""
_log: Final = logging.getLogger("walferry.inbox")


def check_queue(store: Store) -> Steps[None]:
    """Raise UsageError if another name has stored events from this queue or group.

    A name with ids only logs that, because it may have run like this for years.
    """
    if not store.queue or store.group == store.consumer:
        return
    values = store.consumer, states.queue_marks(store.queue)[0], store.group
    [(other,)] = yield Query(store.sql(_FROM_QUEUE), values)
    if other is None:
        return
    kind = "group" if store.group else "queue"
    text = explain(other, store.consumer, kind, store.group or store.queue)
    if not (yield Query(store.sql(_ANY_ID), (store.consumer,))):
        raise UsageError(text)
    _log.error("%s", text)


def stored_by_others(store: Store, topics: Collection[str]) -> Steps[Rows]:
    """Return each other name with each of these topics that it has events of."""
    return (yield Query(store.sql(_FROM_TOPICS), (store.consumer, [*topics])))


def explain(other: str, own: str, kind: str, name: str) -> str:
    """Return the cause and the remedies; ``kind`` is "group" or "queue"."""
    quoted = shlex.quote(other)
    return (
        f"the inbox {other!r} still has stored events from the {kind} {name!r}, which"
        f" {own!r} would overtake and never apply. If the service was only renamed,"
        f" keep Inbox({other!r}). If they are two services, give this one a {kind} with"
        f" another name. To take the {kind} over, first let {other!r} apply those"
        f" events, or list them with `walferry inbox parked --all --consumer {quoted}`"
        f" and discard each with `walferry inbox discard {quoted} ID`"
    )
