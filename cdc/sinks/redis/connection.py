"""One connection to Redis, with timeouts, that raises walferry's error types."""

from __future__ import annotations

import asyncio
import ssl
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

from redis import exceptions
from redis.asyncio import connection as client

from cdc.errors import SinkDenied, SinkUnavailable
from cdc.sinks.redis.address import parse_url
from cdc.sinks.redis.server import INFO, Server
from cdc.sinks.tls import tls_context
from slots.tls import certificate_remedy

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from cdc.errors import CdcError
    from cdc.sinks.redis.settings import RedisSettings

_CONNECT_LIMIT_S: Final = 10.0
_DENIALS: Final = ("NOPERM", "ACL failure", "user executing the script")
_GRANT: Final = (
    "give the user these ACL rules: +@read +@write +@scripting +@connection +info +time"
    " +publish &* ~walferry:*, and a ~pattern for its streams and queues"
)


class ErrorReply(SinkUnavailable):
    """The server has answered with an error, and the connection is still usable."""


class Connection:
    """Runs one command at a time. It never reconnects: the server may have changed."""

    def __init__(self, link: client.Connection, where: str, limit_s: float) -> None:
        self.where = where
        self._link = link
        self._limit_s = limit_s
        self._lock = asyncio.Lock()

    async def ask(self, *command: str | bytes | int) -> Any:
        """Return the reply; raise SinkUnavailable or SinkDenied."""
        async with self._lock:
            if not self._link.is_connected:
                raise SinkUnavailable(f"the connection to {self.where} is closed")
            try:
                async with asyncio.timeout(self._limit_s):
                    await self._link.send_command(*command)
                    return await self._link.read_response()
            except (TimeoutError, exceptions.RedisError) as exc:
                raise _translated(self.where, exc, self._limit_s) from None

    async def ask_if_allowed(self, *command: str | int) -> Any:
        """Return the reply; None if the command is unknown or forbidden."""
        try:
            return await self.ask(*command)
        except SinkDenied:
            return None
        except ErrorReply as exc:
            # A long script blocks the server; the command itself may be allowed.
            if "BUSY" in str(exc):
                raise
            return None

    async def server(self) -> Server:
        """Read the server's state."""
        # Before version 7, INFO takes only one section.
        info = await self.ask_if_allowed(*INFO) or await self.ask("INFO")
        return Server.parse(self.where, info)


@asynccontextmanager
async def connect(settings: RedisSettings) -> AsyncIterator[Connection]:
    """Connect and log in; raise SinkUnavailable, SinkDenied or SettingsError."""
    where = parse_url(settings.url.get_secret_value()).shown
    limit_s = min(settings.timeout_s, _CONNECT_LIMIT_S)
    try:
        async with asyncio.timeout(limit_s):
            link = await asyncio.to_thread(_link, settings)
            await link.connect()  # type: ignore[no-untyped-call]
    except (TimeoutError, exceptions.RedisError) as exc:
        raise _translated(where, exc, limit_s) from None
    try:
        yield Connection(link, where, settings.timeout_s)
    finally:
        with suppress(exceptions.RedisError):
            await link.disconnect(nowait=True)


def _link(settings: RedisSettings) -> client.Connection:
    address = parse_url(settings.url.get_secret_value())
    options: dict[str, Any] = {
        "host": address.host,
        "port": address.port,
        "db": address.database,
        "username": address.user or None,
        "password": _password(settings) or address.password or None,
        "protocol": 2,
        "socket_timeout": None,
        "socket_connect_timeout": None,
    }
    if not address.is_tls:
        return client.Connection(**options)
    link = client.SSLConnection(**options)
    link.ssl_context.context = tls_context(settings, "CDC_REDIS__")
    return link


def _password(settings: RedisSettings) -> str:
    path = settings.password_file
    try:
        return path.read_text("utf-8-sig", "replace").rstrip("\r\n") if path else ""
    except OSError as exc:
        raise SinkDenied(
            f"CDC_REDIS__PASSWORD_FILE: {path}: {exc.strerror}",
            hint="name a readable file that holds the password",
        ) from None


def error_of(where: str, reply: str) -> CdcError:
    """Return the error for a reply, which may come from a command in a script."""
    if any(words in reply for words in _DENIALS):
        return SinkDenied(f"{where} denies access: {reply}", hint=_GRANT)
    remedy = "see the server's log"
    if "DB index" in reply or "SELECT is not allowed" in reply:
        remedy = "correct the database number at the end of CDC_REDIS__URL"
    return ErrorReply(f"{where} answers: {reply}", hint=remedy)


def _translated(where: str, exc: Exception, limit_s: float) -> CdcError:
    cause = exc.__cause__ or exc.__context__
    match exc:
        case exceptions.AuthenticationError():
            return SinkDenied(
                f"{where} refuses the login: {exc}",
                hint="correct the user and password in CDC_REDIS__URL",
            )
        case exceptions.NoPermissionError():
            return error_of(where, f"NOPERM {exc}")
        case exceptions.ResponseError():
            return error_of(where, str(exc))
        case _ if isinstance(cause, ssl.SSLCertVerificationError):
            return SinkUnavailable(
                f"the certificate of {where} is not trusted: {cause.verify_message}",
                hint=certificate_remedy(cause, "CDC_REDIS__CAFILE"),
            )
    reason = str(exc) or f"no reply within {limit_s:g} s"
    return SinkUnavailable(
        f"{where} is unavailable: {reason}",
        hint="start it, or correct CDC_REDIS__URL; a TLS port needs rediss://",
    )
