"""The harness through which tests run a relay and its commands.

A test for one sink subclasses :class:`Relay`, and adds a way to read its events.
"""

import shlex
from dataclasses import dataclass, field, replace
from typing import Self

from tests.relays.process import RelayProcess, cdc, environment
from tests.servers.postgres import Source
from walferry_base.lsn import Lsn
lazy from cdc.local import LocalPostgres

OPERATOR = 4
"""The exit code of a relay that needs an operator's decision."""


@dataclass(kw_only=True)
class Relay:
    """A configured relay. Each method accepts settings that apply to that call only.

    Attributes:
        source: the database that it reads.
        overrides: settings for all its commands, which a test may change at any time.

    """

    source: Source
    overrides: dict[str, str] = field(default_factory=dict)

    def sink_settings(self) -> dict[str, str]:
        """Return the settings that a subclass needs; ``overrides`` take precedence."""
        return {}

    def settings(self, **changes: str) -> dict[str, str]:
        """Return the environment of its commands."""
        own = self.sink_settings() | self.overrides | changes
        return environment(self.source, **own)

    def process(self, *, with_http: bool = True, **changes: str) -> RelayProcess:
        """Return a ``cdc run`` process that has not been started."""
        return RelayProcess(self.settings(**changes), with_http=with_http)

    async def cdc(self, *arguments: str, **changes: str) -> tuple[int, str, str]:
        """Run a command; return its exit code, stdout and stderr."""
        return await cdc(*arguments, settings=self.settings(**changes))

    async def succeeds(self, *arguments: str, **changes: str) -> str:
        """Run a command that must exit with 0; return its stdout."""
        code, out, err = await self.cdc(*arguments, **changes)
        assert code == 0, out + err
        return out

    async def output(self, *arguments: str, code: int = 0, **changes: str) -> str:
        """Run a command that must exit with ``code``; return stdout and stderr."""
        found, out, err = await self.cdc(*arguments, **changes)
        assert found == code, out + err
        return out + err

    async def stops(self, code: int = OPERATOR, **changes: str) -> tuple[str, str]:
        """Start the relay, which must stop by itself; return reason and remedy."""
        async with self.process(with_http=False, **changes) as relay:
            assert await relay.exited(30) == code, relay.stderr
        (line,) = [one for one in relay.log if one.get("event") == "giving_up"]
        return line["reason"], line["remedy"]

    async def follow(self, remedy: str, **changes: str) -> str:
        """Run the command at the end of a remedy, and agree to a recovery's plan."""
        arguments = shlex.split(remedy.rpartition("cdc ")[2])
        arguments += ["--yes"] * (
            arguments[0] == "recover" and "--yes" not in arguments
        )
        return await self.succeeds(*arguments, **changes)

    async def slot_at(self) -> Lsn:
        """Return the slot's confirmed position."""
        row = await self.source.slot_row()
        assert row is not None
        return Lsn.parse(row["confirmed_flush_lsn"])

    def on(self, server: LocalPostgres) -> Self:
        """Return the same relay, database and slot on another server."""
        there = Source(server, self.source.version, self.source.plugin)
        there.database, there.slot = self.source.database, self.source.slot
        there.dsn = server.dsn(there.database)
        return replace(self, source=there)
