import socket
import sys

import pytest

from cdc.sources.slot.streaming.socket_options import limit_buffer, tcp_buffer_bytes
from cdc.wal.pacing import BACKLOG_BUFFER_BYTES


@pytest.mark.skipif(sys.platform != "linux", reason="it reads Linux's TCP_INFO")
@pytest.mark.parametrize(("within_s", "is_limited"), [(10, True), (1e-7, False)])
def test_receive_buffer_is_fixed_only_for_a_near_server(within_s, is_limited):
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname(), 10) as client,
    ):
        limit_buffer(client.fileno(), BACKLOG_BUFFER_BYTES, within_s=within_s)

        assert (tcp_buffer_bytes(client.fileno()) == BACKLOG_BUFFER_BYTES) is is_limited


def test_unix_socket_keeps_its_buffer():
    ours, theirs = socket.socketpair()
    option = socket.SOL_SOCKET, socket.SO_RCVBUF
    with ours, theirs:
        limit_buffer(ours.fileno(), BACKLOG_BUFFER_BYTES, within_s=10)

        assert ours.getsockopt(*option) == theirs.getsockopt(*option)
