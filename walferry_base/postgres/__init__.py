"""Postgres connections with pinned session settings, timeouts and our own errors.

libpq handles TLS, multiple hosts, service files and the passfile. This package adds
session settings that override role and database defaults, TCP keepalives, passwords
that are reread for each connection, and errors that never contain a secret. Start
reading at ``connecting.py``.
"""

from walferry_base.postgres.connecting import PINNED_SETTINGS, connect
from walferry_base.postgres.connection import (
    SCAN_LIMIT_S,
    Connection,
    statement_limit,
)
from walferry_base.postgres.driver_errors import translated
from walferry_base.postgres.target import Target, address

__all__ = [
    "PINNED_SETTINGS",
    "SCAN_LIMIT_S",
    "Connection",
    "Target",
    "address",
    "connect",
    "statement_limit",
    "translated",
]
