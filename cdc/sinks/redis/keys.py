"""The names of the relay's own keys. Pure."""

from __future__ import annotations

from typing import Final, NamedTuple

from cdc.outbox.topic import any_name

_PREFIX: Final = "walferry:"


class Keys(NamedTuple):
    """One relay's keys.

    Attributes:
        streams: a set of the streams that it has appended to.
        tasks: a set of the topics whose rows were tasks.
        barrier: written before each wait for durability; it expires.

    """

    streams: str
    tasks: str
    barrier: str


def keys_of(relay: str) -> Keys:
    return Keys(*(f"{_PREFIX}{relay}:{name}" for name in Keys._fields))


def state_key(relay: str, state_id: str) -> str:
    """Return the hash with a relay's progress.

    Relays of different Postgres servers may have the same name, hence the id.
    """
    return f"{_PREFIX}{relay}:state:{state_id}"


def check_key(name: str) -> str | None:
    """Return what is wrong with the name of a stream or queue, or None."""
    if name.startswith(_PREFIX):
        return f"keys that begin with {_PREFIX} are reserved for the relay's state"
    return any_name(name)
