"""Reports progress in the log, where there is no terminal for a progress bar."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

import structlog

if TYPE_CHECKING:
    from cdc.recovery.republishing import Progress

_EVERY_S: Final = 5.0

_log = structlog.get_logger("cdc.recovery")


class ProgressLog:
    """Logs the progress of a resnapshot, a line every five seconds."""

    def __init__(self) -> None:
        self._logged_at = time.monotonic()
        self._counts: tuple[int, int] | None = None

    def __call__(self, progress: Progress) -> None:
        """Log it, unless that was done just now."""
        now = time.monotonic()
        if now - self._logged_at < _EVERY_S and progress.rows < progress.total:
            return
        counts = progress.rows, progress.published
        if now - self._logged_at < _EVERY_S and counts == self._counts:
            return
        self._logged_at, self._counts = now, counts
        _log.info(
            "resnapshot",
            rows=progress.rows,
            of=progress.total,
            published=0 if progress.is_dry_run else progress.published,
            bytes=progress.size_bytes,
            rows_per_s=round(progress.rate()),
        )
