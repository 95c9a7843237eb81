"""A source that meets every requirement, for tests that break one of them."""

import os
import re
from functools import partial
from typing import Any

import psycopg
from psycopg.conninfo import make_conninfo
from pydantic import SecretStr

from cdc.check_result import CheckResult, Status
from cdc.outbox import parse_tables
from cdc.sources.slot.setup.checks import check_replication
from cdc.sources.slot.verification.requirements import require
from cdc.table.catalog.source_config import SourceConfig, SourceInfo
from cdc.table.requirements.check import check
from walferry_base.postgres import Target, connect
lazy from tests.servers.postgres import Source

HAS_MATRIX = os.environ.get("WALFERRY_TEST_MATRIX") == "1"
MAJORS = ["15", "18", *(["14", "16", "17", "19"] if HAS_MATRIX else [])]
DEFAULT_GROUPS = (
    ("id",),
    ("aggregateid",),
    ("type",),
    ("payload",),
    ("aggregatetype",),
)
PARTITIONED = """
CREATE TABLE outbox (
    id uuid, aggregatetype text, aggregateid text, type text, payload jsonb
) PARTITION BY LIST (type);
CREATE TABLE outbox_a PARTITION OF outbox FOR VALUES IN ('a');
CREATE TABLE outbox_rest PARTITION OF outbox DEFAULT
"""
PASSWORD = "not-a-secret"  # noqa: S105 - of roles that live for one test


def since(oldest: int) -> list[str]:
    """Return the versions under test from this one on."""
    return [major for major in MAJORS if int(major) >= oldest]


def before(newest: int) -> list[str]:
    """Return the versions under test that are older than this one."""
    return [major for major in MAJORS if int(major) < newest]


class Stage:
    """A source database, and the configuration that a relay would use for it."""

    def __init__(self, source: Source) -> None:
        self.source = source
        self.dsn = source.dsn

    def wanted(
        self,
        tables: str = "public.outbox",
        groups: tuple[tuple[str, ...], ...] = DEFAULT_GROUPS,
        **changes: str,
    ) -> SourceConfig:
        """Return the default source configuration, with overrides."""
        names: dict[str, Any] = {
            "slot": self.source.slot,
            "plugin": self.source.plugin,
            "publication": self.source.publication,
        }
        return SourceConfig(
            tables=parse_tables(tables), required_columns=groups, **names | changes
        )

    @property
    def target(self) -> Target:
        """Return the connection parameters of the current role."""
        return Target(dsn=SecretStr(self.dsn))

    def act_as(self, role: str) -> None:
        """Connect as this role from now on."""
        self.dsn = make_conninfo(self.source.dsn, user=role, password=PASSWORD)

    async def findings(self, wanted: SourceConfig | None = None) -> list[CheckResult]:
        """Run every check."""
        wanted = wanted or self.wanted()
        return await check(
            self.target, wanted, partial(check_replication, self.target, wanted)
        )

    async def unmet(self, wanted: SourceConfig | None = None) -> list[str]:
        """Return the names of the failures."""
        found = await self.findings(wanted)
        return [each.name for each in found if each.status is Status.FAILURE]

    async def finding(
        self, name: str, wanted: SourceConfig | None = None
    ) -> CheckResult:
        """Return the most severe result with this name."""
        found = [each for each in await self.findings(wanted) if each.name == name]
        assert found, f"no finding is called {name}"
        order = list(Status)
        return max(found, key=lambda each: order.index(each.status))

    async def facts(self, wanted: SourceConfig | None = None) -> SourceInfo:
        """Run the checks with which a session starts, and return what they read."""
        async with await connect(self.target) as connection:
            return await require(connection, wanted or self.wanted())

    async def stream(self) -> psycopg.AsyncConnection[Any]:
        """Occupy the slot like another consumer, until the connection is closed."""
        connection = await psycopg.AsyncConnection.connect(
            make_conninfo(
                self.source.dsn, replication="database", application_name="other-relay"
            ),
            autocommit=True,
        )
        await connection.execute(
            f"START_REPLICATION SLOT {self.source.slot} LOGICAL 0/0 (proto_version '1',"
            f" publication_names '{self.source.publication}')".encode()
        )
        return connection

    async def run(self, statements: str, dsn: str | None = None) -> None:
        """Run statements as the administrator, one at a time."""
        async with await psycopg.AsyncConnection.connect(
            dsn or self.source.dsn, autocommit=True
        ) as connection:
            text = statements.replace("then, separately:", "")
            text = text.partition("(managed Postgres:")[0]
            for statement in re.findall(r"(?s)(?:\$\$.*?\$\$|[^;])+", text):
                if statement.strip():
                    await connection.execute(statement.encode())
