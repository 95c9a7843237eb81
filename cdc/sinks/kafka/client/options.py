"""What our settings are to the client library: the way in, TLS, login, producer."""

from __future__ import annotations

import asyncio
import importlib
import inspect
import ssl
from typing import TYPE_CHECKING, Any, Final

from aiokafka.abc import AbstractTokenProvider
from aiokafka.codec import has_gzip, has_lz4, has_snappy, has_zstd
from aiokafka.errors import AuthenticationFailedError

from cdc.errors import SettingsError
from cdc.sinks.kafka.client.errors import COMPRESSION_REMEDY
from cdc.sinks.kafka.settings import oauth_extensions
from slots.postgres.target import is_loopback

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from cdc.sinks.kafka.settings import KafkaSettings

_CODECS: Final = {
    "none": (0, lambda: True),
    "gzip": (1, has_gzip),
    "snappy": (2, has_snappy),
    "lz4": (3, has_lz4),
    "zstd": (4, has_zstd),
}
_MS: Final = 1000


HOST_NAME_REMEDY: Final = (
    "set CDC_KAFKA__SSL__CHECK_HOSTNAME=true, and have the brokers' certificates name"
    " the hosts that clients connect to"
)


def believes_any_host(settings: KafkaSettings) -> bool:
    """Tell whether a broker's certificate may be that of any other host."""
    hosts = (
        one.strip().rpartition(":") for one in settings.bootstrap_servers.split(",")
    )
    return (
        settings.security_protocol.endswith("SSL")
        and not settings.ssl.check_hostname
        and not all(is_loopback(host or port) for host, _, port in hosts)
    )


def client_arguments(settings: KafkaSettings, client_id: str) -> dict[str, Any]:
    """Return what every aiokafka client takes to get in.

    Raises SettingsError for a file that cannot be read or a token provider that cannot
    be loaded.
    """
    arguments: dict[str, Any] = {
        "bootstrap_servers": settings.bootstrap_servers,
        "client_id": client_id,
        "request_timeout_ms": int(settings.request_timeout_s * _MS),
        "security_protocol": settings.security_protocol,
    }
    if settings.security_protocol in ("SSL", "SASL_SSL"):
        arguments["ssl_context"] = _ssl_context(settings)
    if settings.security_protocol.startswith("SASL_"):
        arguments["sasl_mechanism"] = settings.sasl.mechanism
        if settings.sasl.mechanism == "OAUTHBEARER":
            arguments["sasl_oauth_token_provider"] = _token_provider(settings)
        else:
            arguments |= _user(settings)
    return arguments


def codec_of(settings: KafkaSettings) -> int:
    """Return the number of the compression in a record batch.

    Raises SettingsError when its library is missing.
    """
    name = settings.compression
    number, is_there = _CODECS[name]
    if not is_there():
        raise SettingsError(
            f"CDC_KAFKA__COMPRESSION: the library for {name} is not installed",
            hint=COMPRESSION_REMEDY,
        )
    return number


def lacks_codec(compression: str) -> bool:
    """Tell whether we cannot read a topic with this ``compression.type``."""
    return compression in _CODECS and not _CODECS[compression][1]()


def principal_of(settings: KafkaSettings) -> str:
    """Return the name under which the broker's rules (ACLs) know us."""
    if settings.security_protocol.startswith("SASL_"):
        # What a token makes of us only its issuer knows.
        return f"User:{settings.sasl.username or 'NAME'}"
    return "User:NAME" if settings.ssl.certfile is not None else "User:ANONYMOUS"


def _ssl_context(settings: KafkaSettings) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=settings.ssl.cafile)
    except OSError as exc:
        raise _unreadable("CAFILE", settings.ssl.cafile, exc) from None
    if settings.ssl.certfile is not None:
        password = settings.ssl.key_password
        try:
            context.load_cert_chain(
                settings.ssl.certfile,
                settings.ssl.keyfile,
                # Without one OpenSSL would ask for it at the terminal, and wait.
                password="" if password is None else password.get_secret_value(),
            )
        except OSError as exc:
            names = "CERTFILE, __KEYFILE or __KEY_PASSWORD"
            raise _unreadable(names, settings.ssl.certfile, exc) from None
    context.check_hostname = settings.ssl.check_hostname
    return context


def _unreadable(settings: str, path: Path | None, exc: OSError) -> SettingsError:
    reason = exc.strerror or type(exc).__name__
    return SettingsError(
        f"CDC_KAFKA__SSL__{settings}: {path} cannot be used: {reason}",
        hint="PEM files that this user may read, and the password of the key",
    )


def _user(settings: KafkaSettings) -> dict[str, str]:
    if settings.sasl.username is None or settings.sasl.password is None:
        raise SettingsError(
            f"CDC_KAFKA__SASL: {settings.sasl.mechanism} needs a user and a password",
            hint="set CDC_KAFKA__SASL__USERNAME and CDC_KAFKA__SASL__PASSWORD",
        )
    return {
        "sasl_plain_username": settings.sasl.username,
        "sasl_plain_password": settings.sasl.password.get_secret_value(),
    }


class _Tokens(AbstractTokenProvider):  # type: ignore[misc] # aiokafka has no types
    """Asks the user's callable for a token at every connect."""

    def __init__(
        self, name: str, provide: Callable[[], Any], extensions: dict[str, str]
    ) -> None:
        self._name = name
        self._provide = provide
        self._extensions = extensions

    def extensions(self) -> dict[str, str]:
        """Return the SASL extensions that are sent with each token."""
        return self._extensions

    async def token(self) -> str:
        """Return a token; raise AuthenticationFailedError when there is none."""
        try:
            if inspect.iscoroutinefunction(self._provide):
                return str(await self._provide())
            # In a thread: what fetches a token over the network without being async
            # would keep us from answering Postgres meanwhile.
            token = await asyncio.to_thread(self._provide)
            if inspect.isawaitable(token):
                token = await token
        except Exception as exc:  # noqa: BLE001 - anybody's code; its text may be secret
            raise AuthenticationFailedError(
                f"token provider {self._name} failed: {type(exc).__name__}"
            ) from None
        return str(token)


def _token_provider(settings: KafkaSettings) -> _Tokens:
    name = settings.sasl.token_provider or ""
    module, _, attribute = name.partition(":")
    try:
        provide = getattr(importlib.import_module(module), attribute)
    except (ImportError, AttributeError, ValueError) as exc:
        raise SettingsError(
            f"CDC_KAFKA__SASL__TOKEN_PROVIDER: {name!r} cannot be loaded ({exc})",
            hint="write module:callable, importable from where cdc runs",
        ) from None
    if not callable(provide):
        raise SettingsError(
            f"CDC_KAFKA__SASL__TOKEN_PROVIDER: {name!r} is not callable"
        )
    return _Tokens(name, provide, oauth_extensions(settings.sasl.oauth_extensions))
