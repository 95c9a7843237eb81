"""Translates the connection URLs of SQLAlchemy, Django and JDBC into libpq's."""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import parse_qsl, quote, urlencode

_URL: Final = re.compile(
    r"(?P<jdbc>jdbc:)?(?:postgres(?:ql)?|postgis|pgsql)(?:\+(?P<driver>\w+))?://(?P<rest>.*)",
    re.IGNORECASE | re.DOTALL,
)
_JDBC_NAMES: Final = {
    "ApplicationName": "application_name",
    "connectTimeout": "connect_timeout",
}
_JDBC_ONLY: Final = {
    "currentSchema",
    "prepareThreshold",
    "reWriteBatchedInserts",
    "stringtype",
    "tcpKeepAlive",
}
"""Parameters that affect neither the choice of the server nor security."""


def libpq_form(dsn: str) -> str:
    """Convert a DSN to libpq's format, keeping unknown parameters to be reported."""
    found = _URL.fullmatch(dsn.strip())
    if found is None:
        return dsn.strip()
    rest = found["rest"]
    if found["jdbc"]:
        place, mark, query = rest.partition("?")
        rest = place + mark + _jdbc_query(query)
    elif found["driver"]:
        rest = re.sub(r"(?<=[?&])ssl=(?!true)(?=[^@]*$)", "sslmode=", rest)  # asyncpg
    return f"postgresql://{rest}"


def _jdbc_query(query: str) -> str:
    parameters = {
        _JDBC_NAMES.get(name, name): value
        for name, value in parse_qsl(query, keep_blank_values=True)
        if name not in _JDBC_ONLY
    }
    # JDBC verifies the server with ssl=true, whereas libpq would only encrypt.
    if parameters.pop("ssl", "false").lower() != "false":
        parameters.setdefault("sslmode", "verify-full")
    return urlencode(parameters, quote_via=quote, safe="@/")
