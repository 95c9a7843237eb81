from __future__ import annotations

import socket
from typing import TYPE_CHECKING

import pytest

from cdc.errors import StreamLost
from cdc.relay.slot_ownership import HeldSlot
from tests.waiting import eventually

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture
def line() -> Iterator[tuple[socket.socket, socket.socket]]:
    ours, servers = socket.socketpair()
    with ours, servers:
        yield ours, servers


def is_free(slot: HeldSlot) -> bool:
    try:
        slot.check()
    except StreamLost:
        return True
    return False


def test_a_closed_connection_is_noticed_behind_what_is_still_unread(
    line: tuple[socket.socket, socket.socket],
) -> None:
    ours, servers = line
    slot = HeldSlot(ours.fileno(), 0)
    servers.send(b"frames that nobody has read")
    slot.check()

    servers.close()

    with pytest.raises(StreamLost, match="closed"):
        slot.check()


async def test_a_slot_is_free_when_the_server_has_heard_nothing_for_too_long(
    line: tuple[socket.socket, socket.socket],
) -> None:
    """A word that comes after that does not bring it back."""
    slot = HeldSlot(line[0].fileno(), 0.05)

    await eventually(lambda: is_free(slot))
    slot.heard_from_us()

    with pytest.raises(StreamLost, match="was frozen"):
        slot.check()


async def test_a_word_in_time_keeps_the_slot(
    line: tuple[socket.socket, socket.socket],
) -> None:
    spoken, silent = (HeldSlot(line[0].fileno(), limit_s) for limit_s in (60, 0.05))

    await eventually(lambda: is_free(silent))
    spoken.heard_from_us()

    spoken.check()
