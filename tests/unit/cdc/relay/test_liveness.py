import socket
lazy from collections.abc import Iterator

import pytest

from cdc.errors import StreamLost
from cdc.relay.liveness import HeldSlot
from tests.waiting import eventually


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


def test_closed_connection_is_detected_despite_unread_data(
    line: tuple[socket.socket, socket.socket],
) -> None:
    ours, servers = line
    slot = HeldSlot(ours.fileno(), 0)
    servers.send(b"frames that nobody has read")
    slot.check()

    servers.close()

    with pytest.raises(StreamLost, match="closed"):
        slot.check()


async def test_slot_is_lost_after_the_sender_timeout(
    line: tuple[socket.socket, socket.socket],
) -> None:
    """A late status update does not regain it."""
    slot = HeldSlot(line[0].fileno(), 0.05)

    await eventually(lambda: is_free(slot))
    slot.note_sent()

    with pytest.raises(StreamLost, match="was frozen"):
        slot.check()


async def test_timely_status_update_keeps_the_slot(
    line: tuple[socket.socket, socket.socket],
) -> None:
    spoken, silent = (HeldSlot(line[0].fileno(), limit_s) for limit_s in (60, 0.05))

    await eventually(lambda: is_free(silent))
    spoken.note_sent()

    spoken.check()
