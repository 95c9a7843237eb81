"""A distant link on loopback: a TCP proxy that delays each direction equally.

    python -m bench.link PORT TARGET_PORT ROUND_TRIP_S

Data is delayed, not throttled, so a client that pipelines its requests loses nothing.
The proxy terminates TCP, so the peers' socket buffers do not limit what is in transit.
"""

import asyncio
import select
import socket
import sys
import threading
import time
from collections import deque
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final
lazy from collections.abc import AsyncIterator

from bench.process import Child, fresh_folder, python

_LOOPBACK: Final = "127.0.0.1"
_READ_BYTES: Final = 1 << 20
_WINDOW_BYTES: Final = 4 << 20
"""What one direction holds at most: Linux's default limit for a send buffer."""
_MIN_READ_INTERVAL: Final = 1 / 20
"""As a share of the delay. Reading every small packet alone would take a core."""
_START_DEADLINE_S: Final = 30.0


@asynccontextmanager
async def link(port: int, target_port: int, round_trip_s: float) -> AsyncIterator[None]:
    """Forward a port to another, in a separate process, for the block."""
    arguments = map(str, (port, target_port, round_trip_s))
    with fresh_folder() as folder:
        child = Child(python("-m", "bench.link", *arguments), folder)
        try:
            async with asyncio.timeout(_START_DEADLINE_S):
                while not (folder / "ready").exists():
                    if not child.is_running:
                        raise EOFError(f"the link failed: {child.last_words()}")
                    await asyncio.sleep(0.02)
            yield
        finally:
            await asyncio.to_thread(child.stop)


def _forward(source: socket.socket, target: socket.socket, delay_s: float) -> None:
    """Copy one direction until it ends; an empty chunk stands for the end."""
    chunks: deque[tuple[float, bytes]] = deque()
    buffer, held, is_open = memoryview(bytearray(_READ_BYTES)), 0, True
    with suppress(OSError):
        while is_open or chunks:
            wait_s = max(0.0, chunks[0][0] - time.monotonic()) if chunks else None
            readers = [source] if is_open and held < _WINDOW_BYTES else []
            if select.select(readers, [], [], wait_s)[0]:
                size = source.recv_into(buffer)
                chunks.append((time.monotonic() + delay_s, bytes(buffer[:size])))
                held, is_open = held + size, size > 0
                if size < _READ_BYTES // 16:
                    time.sleep(delay_s * _MIN_READ_INTERVAL)
            while chunks and chunks[0][0] <= time.monotonic():
                data = chunks.popleft()[1]
                held -= len(data)
                target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


def _carry(client: socket.socket, target_port: int, delay_s: float) -> None:
    address = _LOOPBACK, target_port
    with client, suppress(OSError), socket.create_connection(address) as server:
        for end in (client, server):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        replies = threading.Thread(target=_forward, args=(server, client, delay_s))
        replies.start()
        _forward(client, server, delay_s)
        replies.join()


def main() -> None:
    port, target_port, round_trip_s = sys.argv[1:]
    with socket.create_server((_LOOPBACK, int(port))) as listener:
        Path("ready").touch()
        while True:
            arguments = listener.accept()[0], int(target_port), float(round_trip_s) / 2
            threading.Thread(target=_carry, args=arguments, daemon=True).start()


if __name__ == "__main__":
    main()
