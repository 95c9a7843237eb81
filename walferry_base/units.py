"""Parses and formats sizes, durations, counts and times.

Size units follow postgresql.conf, where a kB is 1024 bytes.
"""

import re
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final

KB: Final = 1 << 10
MB: Final = 1 << 20
GB: Final = 1 << 30
TB: Final = 1 << 40

MINUTE_S: Final = 60
HOUR_S: Final = 3600
DAY_S: Final = 86_400

_SIZES: Final = {"": 1, "b": 1, "kb": KB, "mb": MB, "gb": GB, "tb": TB} | {
    "k": KB, "m": MB, "g": GB, "t": TB, "kib": KB, "mib": MB, "gib": GB, "tib": TB,
}  # fmt: skip
_TIMES: Final = {
    "": 1, "s": 1, "m": MINUTE_S, "min": MINUTE_S, "h": HOUR_S, "d": DAY_S,
    "w": 7 * DAY_S,
}  # fmt: skip
_COUNTS: Final = {"": 1, "k": 1000, "m": 1_000_000}
_NUMBER: Final = re.compile(r"(\d+(?:\.\d+)?)\s*([a-zA-Z]*)")
_MANY: Final = 100


def parse_bytes(text: str) -> int:
    """Parse a size such as ``10GB``, or a number of bytes; raise ValueError."""
    return round(_parse(text, _SIZES, "a size like 500MB or 10GB"))


def parse_seconds(text: str) -> float:
    """Parse a duration such as ``5min``, or a number of seconds; raise ValueError."""
    return _parse(text, _TIMES, "a time like 90s, 5min or 6h")


def parse_share(text: str) -> float:
    """Parse ``80%`` or ``0.8`` as 0.8; raise ValueError for anything else."""
    stripped = text.strip()
    share = _parse(stripped.removesuffix("%"), {"": 1}, "a share like 80%")
    return share / 100 if stripped.endswith("%") else share


def parse_count(text: str) -> float:
    """Parse a count such as ``1000`` or ``10M``; raise ValueError otherwise."""
    return _parse(text, _COUNTS, "a number like 10M")


def show_bytes(size: float | None) -> str:
    """Format a size with about three significant digits: ``1.21 GB``."""
    if size is None:
        return "-"
    for unit, name in ((TB, "TB"), (GB, "GB"), (MB, "MB"), (KB, "kB")):
        if abs(size) >= unit:
            value = size / unit
            return (
                f"{value:.0f} {name}" if abs(value) >= _MANY else f"{value:.3g} {name}"
            )
    return f"{size:.0f} B"


def show_rate(rate: float | None) -> str:
    """Format a rate in bytes per second."""
    return "-" if rate is None else f"{show_bytes(rate)}/s"


def show_seconds(seconds: float | None) -> str:
    """Format a duration in its two largest units: ``3 h 20 min``."""
    if seconds is None:
        return "-"
    whole = round(seconds)
    for unit, name, small_unit, small_name in (
        (DAY_S, "d", HOUR_S, "h"),
        (HOUR_S, "h", MINUTE_S, "min"),
        (MINUTE_S, "min", 1, "s"),
    ):
        if whole >= unit:
            rest = whole % unit // small_unit
            return f"{whole // unit} {name}" + (f" {rest} {small_name}" if rest else "")
    return f"{whole} s"


def show_short_seconds(seconds: float | None) -> str:
    """Format a duration in one unit, for narrow tables: ``74 s``, ``12 min``."""
    if seconds is None:
        return "-"
    for unit, name in ((DAY_S, "d"), (HOUR_S, "h"), (MINUTE_S, "min")):
        if seconds >= 2 * unit:
            return f"{seconds / unit:.0f} {name}"
    return f"{seconds:.0f} s"


def show_moment(moment: datetime) -> str:
    """Format a timestamp to the second, with its time zone."""
    return f"{moment:%Y-%m-%d %H:%M:%S %Z}"


def iso_time(at_ms: float) -> str:
    """Format a Unix time in milliseconds, in UTC."""
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"


def show_share(share: float | None) -> str:
    """Format a fraction as a percentage."""
    return "-" if share is None else f"{share:.0%}"


def show_count(count: float | None) -> str:
    """Format a count with a suffix: ``12.3M``."""
    if count is None:
        return "-"
    for unit, name in ((10**9, "G"), (10**6, "M"), (1000, "k")):
        if count >= unit * 0.9995:  # rounded to three digits, less would be 1e+03
            return f"{count / unit:.3g}{name}"
    return f"{count:.0f}"


def _parse(text: str, units: Mapping[str, int], wanted: str) -> float:
    match = _NUMBER.fullmatch(text.strip())
    unit = None if match is None else units.get(match[2].lower())
    if match is None or unit is None:
        raise ValueError(f"{text.strip()!r} is not {wanted}")
    return float(match[1]) * unit
