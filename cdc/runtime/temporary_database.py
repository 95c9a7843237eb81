"""A SQLite database for work that may not fit into memory."""

import contextlib
import sqlite3
from collections.abc import Iterator

from cdc.errors import RequirementMissing


@contextlib.contextmanager
def temporary_database(cache_kib: int, needs: str) -> Iterator[sqlite3.Connection]:
    """Open a temporary SQLite database that leaves no file behind, even on SIGKILL.

    If the disk is full, the ``with`` block raises RequirementMissing. The error advises
    the user to set SQLITE_TMPDIR to another directory. ``needs`` describes a suitable
    one, for example "a directory with more space".
    """
    try:
        with contextlib.closing(sqlite3.connect("")) as database:
            database.execute("PRAGMA journal_mode = OFF")
            database.execute(f"PRAGMA cache_size = -{cache_kib}")
            yield database
    except sqlite3.OperationalError as exc:
        raise RequirementMissing(
            f"a temporary database failed: {exc}", hint=f"set SQLITE_TMPDIR to {needs}"
        ) from exc
