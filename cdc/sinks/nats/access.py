"""Connects to NATS with the sink's settings, and raises the relay's error types."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

from cdc.errors import CdcError, SettingsError, SinkDenied, SinkUnavailable
from cdc.sinks.tls import CertificateMissing
from walferry.errors import UsageError
from walferry.jetstream.access import Access
from walferry.jetstream.connection import Connection
from walferry.jetstream.errors import AccessError, MissingFile, NatsError, UnusableFile
lazy from cdc.sinks.nats.settings import NatsSettings


def access_of(settings: NatsSettings) -> Access:
    """Raise SettingsError if the settings contradict each other."""
    password = settings.key_password
    try:
        return Access(
            settings.url.get_secret_value(),
            creds_file=settings.creds_file,
            password_file=settings.password_file,
            cafile=settings.cafile,
            certfile=settings.certfile,
            keyfile=settings.keyfile,
            key_password=password.get_secret_value() if password else "",
            tls_first=settings.tls_first,
            prefix="CDC_NATS__",
        )
    except UsageError as exc:
        raise SettingsError(str(exc)) from None


@asynccontextmanager
async def connect(settings: NatsSettings) -> AsyncIterator[Connection]:
    """Connect and log in. A NatsError that leaves the block is translated."""
    access = access_of(settings)
    with translating():
        async with await Connection.open(
            access, timeout_s=settings.timeout_s
        ) as opened:
            yield opened


@contextmanager
def translating() -> Iterator[None]:
    """Raise the relay's counterpart of a NatsError."""
    try:
        yield
    except NatsError as exc:
        raise translated(exc) from None


def translated(error: NatsError) -> CdcError:
    """Return the relay's counterpart of an error."""
    kind: type[CdcError] = SinkUnavailable
    match error:
        case MissingFile():
            kind = CertificateMissing
        case UnusableFile():
            kind = SettingsError
        case AccessError():
            kind = SinkDenied
    return kind(str(error), hint=error.remedy or None)
