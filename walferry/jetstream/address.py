"""Parses a NATS URL, which may name several servers. Does no I/O."""

import re
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import unquote

# A password may contain a comma, so only one before a scheme begins the next URL.
_NEXT_URL: Final = re.compile(r"[,\s]+(?=[A-Za-z]+://)")
_SERVER: Final = re.compile(
    r"(?P<host>\[[0-9a-fA-F:.]+\]|[\w-]+(?:\.[\w-]+)*\.?)(?::(?P<port>\d{1,5}))?/?",
    re.ASCII,
)
_PORT: Final = 4222
_FORM: Final = (
    "must be nats://user:password@host:4222, or tls:// for TLS, with commas between"
    " servers"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Address:
    """The servers of one cluster, and the login for all of them.

    Attributes:
        servers: each as ``host:port``.
        user: what precedes the password. Without a password, it is a token.
        password: None if the login has no colon.

    """

    servers: tuple[str, ...]
    is_tls: bool
    user: str = field(repr=False)
    password: str | None = field(repr=False)

    @property
    def shown(self) -> str:
        """The servers as shown in messages, without the login."""
        return f"NATS at {', '.join(self.servers)}"

    @property
    def masked_url(self) -> str:
        """The URL, with asterisks for the password or token."""
        login = "***@" if self.user else ""
        if self.password is not None:
            login = f"{self.user}:***@"
        scheme = "tls" if self.is_tls else "nats"
        return ",".join(f"{scheme}://{login}{server}" for server in self.servers)


def parse_url(url: str) -> Address:
    """Parse the URL. A ValueError never quotes it, because it may hold a secret."""
    servers: list[str] = []
    schemes, logins = set(), set()
    for one in _NEXT_URL.split(url.strip().rstrip(",")):
        scheme, found, rest = one.partition("://")
        schemes.add(scheme.lower() if found else "nats")
        login, _, hosts = (rest if found else one).rpartition("@")
        logins.add(login)
        servers += map(_server, hosts.split(","))
    if not schemes <= {"nats", "tls"}:
        raise ValueError(_FORM)
    if len(schemes) > 1:
        raise ValueError("must begin with tls:// for all servers, or for none")
    if len(logins - {""}) > 1:
        raise ValueError("must have the same login for all servers")
    user, colon, password = max(logins).partition(":")
    return Address(
        servers=tuple(dict.fromkeys(servers)),
        is_tls="tls" in schemes,
        user=unquote(user),
        password=unquote(password) if colon else None,
    )


def _server(text: str) -> str:
    found = _SERVER.fullmatch(text.strip())
    if found is None:
        raise ValueError(_FORM)
    port = int(found["port"] or _PORT)
    if port not in range(1, 65536):
        raise ValueError("must have a port from 1 to 65535")
    return f"{found['host']}:{port}"
