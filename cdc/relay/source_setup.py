"""The steps of ``cdc check`` and ``cdc init`` that depend on the source."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from cdc.check_result import CheckResult
    from cdc.sinks import PositionStore
    from cdc.table.catalog.server import ServerInfo
    from cdc.table.requirements.plan import Catalog, Plan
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
        """Add the check of the stored position, and adjust ``results`` to match it.

        ``positions`` is None if the sink has failed its checks.
        """

    async def plan(self, catalog: Catalog | None, role: str, *, upgrade: bool) -> Plan:
        """Return the steps for the outbox tables and this source; change nothing.

        Args:
            catalog: None to plan for an empty database.
            role: the relay's role, for the grants.
            upgrade: add ``txid`` and ``seq`` even if the source does not need them.

        """

    async def init(self, positions: PositionStore, approved: Plan | None) -> list[str]:
        """Plan again and execute the steps; return a line for each thing done.

        Refuses to run if the new plan has a statement that ``approved`` lacks.
        """
