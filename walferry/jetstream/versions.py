"""Decides which NATS servers are supported. Does no I/O."""

import re
from typing import Final

OLDEST_SERVER: Final = "2.14"
"""Atomic batches came with 2.12, and the request that resets a consumer with 2.14."""


def is_supported(version: str) -> bool:
    """Return whether a server of this version, such as ``2.15.4``, is recent enough."""
    return _series(version) >= _series(OLDEST_SERVER)


def _series(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]
