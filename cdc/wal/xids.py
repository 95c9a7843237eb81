"""Arithmetic on transaction ids.

The replication stream and a row's ``xmin`` have 32-bit ids, which wrap around.
Snapshots and stored positions have full, 64-bit ids. Two 32-bit ids can be ordered
only if they are less than two billion transactions apart, which vacuum ensures.
"""

from typing import Final

RANGE: Final = 1 << 32
MASK: Final = RANGE - 1
HALF: Final = RANGE // 2


def truncated(xid: int) -> int:
    """Return the 32-bit form of an id."""
    return xid & MASK


def precedes(xid: int, other: int) -> bool:
    """Return whether ``xid`` was assigned before ``other``; either may be 32-bit."""
    return 0 < (other - xid) & MASK < HALF


def full_at_or_before(xid: int, limit: int) -> int:
    """Return the highest 64-bit id up to ``limit`` whose low 32 bits are ``xid``."""
    return limit - ((limit - xid) & MASK)


def full_at_or_after(xid: int, limit: int) -> int:
    """Return the lowest 64-bit id from ``limit`` on whose low 32 bits are ``xid``."""
    return limit + ((xid - limit) & MASK)
