"""Describes the hosts of a DSN, and finds those that accept writes on an old timeline.

:mod:`slots.postgres.primaries` asks the servers.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_DEFAULT_PORT: Final = "5432"


class Host(NamedTuple):
    """One entry in a DSN's lists; the fields are libpq's options."""

    host: str
    hostaddr: str
    port: str

    def __str__(self) -> str:
        return f"{self.host or self.hostaddr or 'local socket'}:{self.port}"


@dataclass(frozen=True, slots=True)
class Primary:
    """One run of a server that accepts writes, by whichever host it was reached."""

    host: Host = field(compare=False)
    system_id: str
    timeline: int
    started: str


class SplitBrain(NamedTuple):
    """Two servers of one cluster that accept writes, on different timelines."""

    old: Primary
    new: Primary

    @property
    def text(self) -> str:
        """Say what was observed."""
        return (
            f"{self.old.host} (timeline {self.old.timeline}) and {self.new.host}"
            f" (timeline {self.new.timeline}) both accept writes; walferry follows the"
            f" newer timeline, so events written to {self.old.host} are not published"
        )

    @property
    def remedy(self) -> str:
        """Say what an operator can do."""
        return (
            f"shut down {self.old.host}, and check whether the application has written"
            " to it before you make it a standby"
        )


def listed_hosts(options: Mapping[str, Any]) -> tuple[Host, ...]:
    """Split libpq's lists; empty if their lengths differ, which libpq reports."""
    names, addresses, ports = (
        str(options.get(option) or "").split(",") for option in Host._fields
    )
    count = max(len(names), len(addresses))
    lists = (
        names * count if names == [""] else names,
        addresses * count if addresses == [""] else addresses,
        ports * count if len(ports) == 1 else ports,
    )
    if any(len(values) != count for values in lists):
        return ()
    return tuple(
        Host(name, address, port or _DEFAULT_PORT)
        for name, address, port in zip(*lists, strict=True)
    )


def superseded(primaries: Sequence[Primary]) -> dict[Primary, SplitBrain]:
    """Return the primaries whose cluster has one with a newer timeline."""
    by_age = sorted(primaries, key=lambda primary: primary.timeline)
    newest = {primary.system_id: primary for primary in by_age}
    return {
        primary: SplitBrain(primary, newest[primary.system_id])
        for primary in primaries
        if primary.timeline < newest[primary.system_id].timeline
    }
