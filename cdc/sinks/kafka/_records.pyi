# The optional compiled record encoder; client/record_batch.py has it in Python.

from collections.abc import Iterator
from typing import Any

from cdc.outbox import Event

class Records:
    limit_bytes: int
    count: int
    last_ms: int
    def encode(
        self,
        offset: int,
        time_ms: int,
        key: bytes | None,
        value: bytes | None,
        headers: list[tuple[str, bytes | None]],
        /,
    ) -> bool | None: ...
    def size(self) -> int: ...
    # The batch with a zeroed header, its first timestamp and its highest.
    def detach(self) -> tuple[bytearray, int, int]: ...

def fill(
    events: Iterator[Event],
    batches: dict[int, Any],
    partitions: int,
    unkeyed: int,
    clock: tuple[int, int, int, int],
    /,
) -> Event | None: ...
def murmur2(key: bytes, /) -> int: ...
def crc32c(data: memoryview, /) -> int | None: ...  # None: no CPU support
