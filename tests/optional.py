"""Skips tests that need what only root can install, and says how to get it.

With ``WALFERRY_TEST_STRICT=1``, as in CI, such tests fail instead.
"""

import os
from collections import Counter

import pytest

from cdc.local.postgres_binaries import has_wal2json
from cdc.outbox import IS_COMPILED

REMEDIES = {
    "wal2json": "install postgresql-15-wal2json from Debian 12 or from PostgreSQL's"
    " apt repository",
    "PgBouncer": "install pgbouncer",
    "Pgpool-II": "install pgpool2",
    "the C extensions": "install GCC 14 or Clang 19, or later, and Python's headers,"
    " and run `make clean test`",
    "Maven": "install maven",
}
HAS_WAL2JSON = has_wal2json() or "WALFERRY_TEST_PG15_DSN" in os.environ


def is_strict():
    return os.environ.get("WALFERRY_TEST_STRICT") == "1"


def require(name, is_present):
    """Skip the running test unless what it needs is present; in CI, fail it."""
    if is_present:
        return
    reason = f"{name} ({REMEDIES[name]})"
    if is_strict():
        pytest.fail(f"needs {reason}", pytrace=False)
    pytest.skip(f"needs {reason}")


def require_c_extensions():
    if os.environ.get("WALFERRY_PURE"):
        pytest.skip("WALFERRY_PURE omits the C extensions")
    require("the C extensions", IS_COMPILED)


def closing_line(skipped):
    """Return one line with the reasons of these skipped tests, and their counts."""
    reasons = Counter(one.longrepr[2].removeprefix("Skipped: ") for one in skipped)
    return "Skipped: " + "; ".join(
        f"{count} x {reason}" for reason, count in reasons.most_common()
    )
