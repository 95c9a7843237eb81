"""Our own baseline: the minimal relay in ``go_relay/``."""

import hashlib
import shutil
from pathlib import Path
from typing import Final
lazy from collections.abc import Iterable

from bench.process import Command
from bench.recvlogical import PUBLICATION
from cdc.errors import RequirementMissing
from cdc.local.conda_forge import programs
from cdc.local.downloads import cached
from cdc.local.processes import run
lazy from bench.contestant import Contestant, Lane
lazy from bench.report import Report

GO: Final = "1.27"
_SOURCES: Final = Path(__file__).with_name("go_relay")
_PROGRAM: Final = "go_relay"
# Override what a user's own Go may have set. The settings for downloads stay theirs.
_BUILD_VARIABLES: Final = {
    "CGO_ENABLED": "0",
    "GOFLAGS": "-mod=readonly -buildvcs=false",
    "GOROOT": "",
    "GOTOOLCHAIN": "local",
    "GOWORK": "off",
}


class GoBaseline:
    """The relay that a team would write in Go; it reads only pgoutput.

    Raises:
        RequirementMissing: Go or a module could not be fetched, or the build failed.

    """

    name = "Go baseline"
    note = f"{name}: our own minimal relay, which delivers only at least once."
    writes_to_kafka = True
    markers = 0
    flags: tuple[str, ...] = ()

    def __init__(self) -> None:
        self._program = cached(f"go-relay-{GO}-{_digest()}", _build) / _PROGRAM

    def command(self, lane: Lane) -> Command:
        """Return the command that relays this lane."""
        where = [lane.dsn, lane.slot, PUBLICATION, lane.bootstrap_servers, lane.prefix]
        return Command(argv=[str(self._program), *self.flags, *where])


class CheckingGoBaseline(GoBaseline):
    """The baseline with walferry's check that a commit is visible."""

    name = "Go with the check"
    flags = ("-visible",)


def go_baseline(report: Report) -> list[Contestant]:
    """Return the baseline; if it cannot be built, report why and return nothing."""
    try:
        baseline = GoBaseline()
    except RequirementMissing as exc:
        report.left_out(f"{GoBaseline.name}: {exc} -> {exc.hint}")
        return []
    report.version("Go", GO)
    return [baseline]


def notes_on(names: Iterable[str]) -> list[str]:
    """Return what a table or a chart of these contestants has to explain."""
    return [GoBaseline.note] if GoBaseline.name in names else []


def _digest() -> str:
    """Identify the sources, so that a change to them causes a new build."""
    files = [*sorted(_SOURCES.glob("*.go")), _SOURCES / "go.mod"]
    return hashlib.sha256(b"".join(map(Path.read_bytes, files))).hexdigest()[:12]


def _build(folder: Path) -> None:
    # Unlike the package "go", this one does not pull in a C compiler.
    go = shutil.which("go") or programs("go-nocgo", GO) / "go"
    run(
        [str(go), "build", "-C", str(_SOURCES), "-o", str(folder / _PROGRAM)],
        environment=_BUILD_VARIABLES,
    )
