"""Parses the options ``--timeout`` and ``--since`` of the read-only commands."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, TypeAlias

import typer

from cdc.cli.startup import (
    parse_time,
)
from cdc.errors import SettingsError

if TYPE_CHECKING:
    from cdc.table.snapshot.bounds import Since

Timeout: TypeAlias = Annotated[
    str, typer.Option(metavar="TIME", help="How long to wait for each server.")
]


def timeout_seconds(text: str) -> float:
    seconds = parse_time(text, "--timeout")
    if seconds <= 0:
        raise SettingsError("--timeout must be more than 0")
    return seconds


def parse_since(text: str | None) -> Since | None:
    """Parse ``--since``: a time, an age such as ``6h``, an event id or an LSN.

    An age needs its unit, because a bare number is an event id.
    """
    import re
    from datetime import UTC, datetime, timedelta

    from cdc.table.snapshot.bounds import Since, parse_since

    if text is None:
        return None
    now = datetime.now(UTC)
    if re.fullmatch(r"\s*[\d.]{1,9} ?(s|m|min|h|d)\s*", text):
        age_s = min(parse_time(text, "--since"), now.timestamp())
        return Since(now - timedelta(seconds=age_s))
    return parse_since(text)
