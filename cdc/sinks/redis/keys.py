"""The names of the relay's own keys. Does no I/O."""

from __future__ import annotations

from typing import Final, NamedTuple

from cdc.outbox.topic import any_name

_PREFIX: Final = "walferry:"

TRIMMED: Final = f"{_PREFIX}trimmed"
"""A hash with the time, in Unix milliseconds, up to which each stream was trimmed for
lack of memory. All relays share it, because they may share a stream.
"""


class Keys(NamedTuple):
    """The names of the Redis keys in which one relay keeps its own state.

    Attributes:
        streams: a set of the streams that the relay has appended to.
        tasks: a set of the topics that carry Celery tasks, and so are not streams.
        sent: a list with the digests of the most recent tasks, which cannot be read
            back from their queues.
        deleted: a set of the streams that a command such as ``cdc replay`` found
            deleted, until the relay reports them.
        barrier: a key with an expiry that is written before each ``WAIT`` or
            ``WAITAOF``, so that they cover all earlier writes.
        last: a hash with the token of the last complete append, by the relay and by
            a command that runs beside it.

    """

    streams: str
    tasks: str
    sent: str
    deleted: str
    barrier: str
    last: str


def keys_of(relay: str) -> Keys:
    return Keys(*(f"{_PREFIX}{relay}:{name}" for name in Keys._fields))


def state_key(relay: str, state_id: str) -> str:
    """Return the key of the hash that holds a relay's progress.

    Relays of different Postgres servers may have the same name, hence the id.
    """
    return f"{_PREFIX}{relay}:state:{state_id}"


def check_key(name: str) -> str | None:
    """Return what is wrong with the name of a stream or queue, or None."""
    if name.startswith(_PREFIX):
        return f"keys that begin with {_PREFIX} are reserved for the relay's state"
    return any_name(name)
