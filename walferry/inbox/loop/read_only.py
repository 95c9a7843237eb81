"""Ends a loop whose one connection stays on a server that was demoted."""

import time
from math import inf
from typing import Any, Final

from walferry.errors import UsageError
from walferry.inbox.processing.transient import is_read_only
from walferry.transactions import reconnects

# How long a connection that cannot be replaced gets to become writable.
_READ_ONLY_S: Final = 30.0


class ReadOnlyLimit:
    """Takes in the results of one kind of work."""

    def __init__(self, database: Any) -> None:
        self._database = database
        self._since = inf

    def note_success(self) -> None:
        self._since = inf

    def note_error(self, error: Exception) -> None:
        """Raise UsageError if waiting is unlikely to lead to the primary."""
        if not is_read_only(error) or reconnects(self._database):
            self._since = inf
            return
        self._since = min(self._since, time.monotonic())
        if time.monotonic() - self._since > _READ_ONLY_S:
            raise UsageError(
                "the database stays read-only, and run() cannot replace a bare"
                " connection: restart the consumer, and give run() a pool or an engine"
            ) from error
