"""Prints results as they arrive, and keeps them in files that are always complete.

The files are rewritten after every step, so an interrupted or failed run keeps what it
has measured.
"""

from contextlib import contextmanager
from math import inf
from typing import Any
lazy from collections.abc import Iterator, Sequence
lazy from pathlib import Path

import orjson

from bench.machine import sentence
from bench.picture import Panel, draw
from bench.table import NOTHING, Table, number

_TITLE = "walferry: measured"


class Report:
    """The tables, raw readings and charts of one benchmark session.

    Args:
        folder: receives ``report.md``, ``report.json`` and ``rates.svg``.
        facts: the description of the machine.

    """

    def __init__(self, folder: Path, facts: dict[str, Any]) -> None:
        self.folder = folder
        self._facts = facts
        self._tables: list[Table] = []
        self.targets = Table(
            title="Targets", head=("what", "measured", "target", "result")
        )
        self._panels: list[Sequence[Panel]] = []
        self._readings: dict[str, list[Any]] = {}
        self._failures: list[str] = []
        self._left_out: list[str] = []
        folder.mkdir(parents=True, exist_ok=True)
        self.say(sentence(facts))

    @property
    def has_failures(self) -> bool:
        """Whether anything could not be measured."""
        return bool(self._failures)

    def say(self, text: str) -> None:
        """Print a line of progress."""
        print(f"bench: {text}", flush=True)

    def version(self, name: str, release: str) -> None:
        """Add a server's or a peer's version to the machine's description."""
        self._facts["packages"][name] = release

    @contextmanager
    def table(self, table: Table) -> Iterator[Table]:
        """Provide a table to fill, and print it at the end of the block.

        It is printed even after an interruption, with the rows measured so far.
        """
        self._tables.append(table)
        try:
            yield table
        finally:
            if table.rows:
                print(f"\n{table.as_text()}", flush=True)
            self.write()

    def keep(self, scenario: str, reading: Any) -> None:
        """Save a raw reading: a dataclass or a JSON-serializable value."""
        self._readings.setdefault(scenario, []).append(reading)
        self.write()

    def target(
        self, what: str, value: float | None, *, least: float = -inf, most: float = inf
    ) -> None:
        """Compare a figure with its target. A miss is a result, not a failure."""
        if not self.targets.rows:
            self._tables.insert(0, self.targets)
        wanted = f"at least {least:g}" if most == inf else f"at most {most:g}"
        if value is None:
            self.targets.add(what, NOTHING, wanted, "not measured")
        else:
            verdict = "met" if least <= value <= most else "MISSED"
            self.targets.add(what, number(value), wanted, verdict)

    def show(self, panels: Sequence[Panel]) -> None:
        """Add a row of panels to the picture."""
        self._panels.append(panels)

    def failed(self, what: str) -> None:
        """Note that something could not be measured, and why."""
        self._failures.append(what)
        self.say(f"FAILED: {what}")
        self.write()

    def left_out(self, what: str) -> None:
        """Record why something is unavailable on this machine; not a failure."""
        self._left_out.append(what)
        self.say(f"left out: {what}")
        self.write()

    def write(self) -> None:
        """Write the three files, each atomically."""
        self._put("report.md", self._markdown())
        document = {
            "machine": self._facts,
            "failures": self._failures,
            "left_out": self._left_out,
            "tables": self._tables,
            "readings": self._readings,
        }
        self._put("report.json", orjson.dumps(document, option=orjson.OPT_INDENT_2))
        if self._panels:
            self._put("rates.svg", draw(self._panels).encode())

    def _markdown(self) -> bytes:
        parts = [f"# {_TITLE}\n", f"`{self._facts['command']}`\n"]
        parts.append(sentence(self._facts) + "\n")
        if settings := self._facts.get("postgres_settings"):
            listed = ", ".join(f"{name}={value}" for name, value in settings.items())
            parts.append(f"Postgres has its defaults but for {listed}.\n")
        if self._panels:
            parts.append("![rate and memory over time](rates.svg)\n")
        parts += [table.as_markdown() for table in self._tables if table.rows]
        for heading, lines in (
            ("Not measured", self._failures),
            ("Left out", self._left_out),
        ):
            if lines:
                parts.append(f"## {heading}\n")
                parts += [f"- {line}" for line in lines]
        return ("\n".join(parts) + "\n").encode()

    def _put(self, name: str, content: bytes) -> None:
        draft = self.folder / f".{name}"
        draft.write_bytes(content)
        draft.rename(self.folder / name)
