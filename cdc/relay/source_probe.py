"""What the diagnostics need to know about a source."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence

    from cdc.position import Position
    from cdc.sinks import PositionStore
    from slots.postgres import Connection
    from slots.state import Finding, Limits


@dataclass(frozen=True, slots=True, kw_only=True)
class Lag:
    """How far a relay is behind; None where the source has no such measure."""

    wal_bytes: int | None = None
    events: int | None = None
    age_s: float | None = None


class SourceProbe(Protocol):
    """Read-only queries about a source. They enter the position store themselves."""

    async def lag(
        self, connection: Connection, limits: Limits
    ) -> tuple[Lag, Sequence[Finding]]:
        """Return the lag, and the alarms that it raises."""
        ...

    async def check_start(self, positions: PositionStore) -> None:
        """Raise the error that would keep a relay from starting now, if any."""
        ...

    async def position(
        self, positions: PositionStore, *, stored_only: bool = False
    ) -> Position | None:
        """Return the stored position; None if the relay has never run.

        On an idle server its horizon may be raised, but only until the next write.
        ``stored_only`` forgoes that, so that a later call never proves less.

        Raises OperatorNeeded if its horizon may not apply to this server's history.
        """
        ...
