"""Recognizes an outbox row among the events that wait in a slot."""

from hashlib import blake2b
from typing import NamedTuple

from cdc.parking.outcomes import is_unique
lazy from cdc.outbox import Event


class RowIdentity(NamedTuple):
    """What an event in the slot and a row in the table share if they are the same.

    Attributes:
        content: a digest of the topic, type and payload, because serial ids begin at 1
            again in a rebuilt table. It is empty for an invalid row, and for a unique
            id, which identifies its row even after an UPDATE.

    """

    table: str
    event_id: str
    key: bytes | None
    content: bytes = b""


def identity_of(table: str, event: Event) -> RowIdentity:
    """Return the identity of the row of ``table`` that has become ``event``."""
    if not event.topic or is_unique(event.event_id):
        return RowIdentity(table, event.event_id, event.key)
    event_type = dict(event.headers).get("type")
    digest = blake2b(ascii((event.topic, event_type)).encode())
    digest.update(event.value or b"")
    return RowIdentity(table, event.event_id, event.key, digest.digest())
