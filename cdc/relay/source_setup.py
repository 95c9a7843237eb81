"""The steps of ``cdc check`` and ``cdc init`` that depend on the source."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from cdc.check_result import CheckResult
    from cdc.sinks import PositionStore
    from cdc.table.catalog.server import ServerInfo
    from slots.postgres import Connection


class SourceSetup(Protocol):
    """Checks and creates what one kind of source needs.

    A position store is passed unopened.
    """

    def check(
        self, connection: Connection, server: ServerInfo
    ) -> AsyncIterator[CheckResult]:
        """Run the checks specific to this source; a table may be missing."""

    async def check_position(
        self, results: list[CheckResult], positions: PositionStore | None
    ) -> list[CheckResult]:
        """Return all results, completed and corrected by the stored position.

        There is no store when the sink has failed its checks.
        """

    async def init(self, positions: PositionStore) -> list[str]:
        """Create what is missing, outbox tables included; return a line for each."""

    def statements(self, role: str) -> list[str]:
        """Return the SQL that a DBA runs for this role once the outbox tables exist."""
