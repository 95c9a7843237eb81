"""The text layout that ``cdc status`` and ``cdc trace`` share."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from cdc.audit.problems import Problem


def problem_lines(problems: Iterable[Problem]) -> Iterator[str]:
    for one in problems:
        yield from ("", f"Problem: {one.reason}")
        if one.remedy:
            yield f"  -> {one.remedy}"


def field(name: str, value: object) -> str:
    return f"  {name:<11}{value}"


def iso_time(at_ms: float) -> str:
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
