"""Parses the server's URL. Does no I/O."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import unquote

_URL: Final = re.compile(
    r"(?:redis|valkey)(?P<tls>s?)://"
    r"(?:(?P<user>[^:@/]*)(?::(?P<password>[^@/]*))?@)?"
    r"(?:\[(?P<v6>[0-9a-f:.]+)\]|(?P<name>[\w.-]+))(?::(?P<port>\d{1,5}))?"
    r"(?:/(?P<database>\d{0,9}))?"
    r"(?P<query>\?[^@]*)?",
    re.ASCII | re.IGNORECASE,
)
_PORT: Final = 6379


@dataclass(frozen=True, slots=True, kw_only=True)
class Address:
    """A server, its database and the credentials for it."""

    host: str
    port: int
    is_tls: bool
    database: int
    user: str
    password: str = field(repr=False)

    @property
    def shown(self) -> str:
        """The server's address as shown in messages, without credentials."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"Redis at {host}:{self.port}"


def parse_url(url: str) -> Address:
    """Parse the URL. A ValueError never quotes it, because it may hold a password."""
    found = _URL.fullmatch(url.strip())
    if found is None:
        scheme = url.partition("://")[0].lower()
        for kind in ("Sentinel", "Cluster"):
            if kind.lower() in scheme:
                raise ValueError(f"Redis {kind} is not supported: name a primary")
        raise ValueError(
            "must be redis://user:password@host:port/database, or rediss:// for TLS;"
            " percent-encode special characters in user and password: %2F for /, %40"
            " for @"
        )
    if found["query"]:
        raise ValueError(
            "must not have options after a ?; for TLS, use rediss:// and"
            " CDC_REDIS__CAFILE"
        )
    port = int(found["port"] or _PORT)
    if port not in range(1, 65536):
        raise ValueError("must have a port from 1 to 65535")
    return Address(
        host=found["v6"] or found["name"],
        port=port,
        is_tls=bool(found["tls"]),
        database=int(found["database"] or 0),
        user=unquote(found["user"] or ""),
        password=unquote(found["password"] or ""),
    )
