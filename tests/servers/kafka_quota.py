"""Sets a producer quota, for which aiokafka's admin client has no call."""

import socket
import struct

_ALTER_CLIENT_QUOTAS = 49


def set_producer_quota(server: str, client_id: str, bytes_per_s: int) -> None:
    """Limit one client id, which leaves the broker's other clients alone."""
    request = b"".join(
        [
            struct.pack("!hhi", _ALTER_CLIENT_QUOTAS, 0, 1) + _string("tests"),
            struct.pack("!ii", 1, 1) + _string("client-id") + _string(client_id),
            struct.pack("!i", 1) + _string("producer_byte_rate"),
            struct.pack("!dxx", bytes_per_s),
        ]
    )
    host, port = server.split(":")
    with socket.create_connection((host, int(port)), 30) as link:
        link.sendall(struct.pack("!i", len(request)) + request)
        with link.makefile("rb") as response:
            assert struct.unpack("!16xh", response.read(18)) == (0,)


def _string(text: str) -> bytes:
    return struct.pack("!h", len(text)) + text.encode()
