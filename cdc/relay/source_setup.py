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
        """Run this source's own checks, even if an outbox table is missing."""

    async def check_position(
        self, results: list[CheckResult], positions: PositionStore | None
    ) -> list[CheckResult]:
        """Check the stored position against the source; return all check results.

        ``results`` holds the results of the earlier checks, which this method may
        revise. For example, if the slot is missing but a position is stored, the advice
        must not be to create a new slot.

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
