"""Builds a sink's TLS context from its settings."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from cdc.errors import CdcError, SettingsError
from slots.tls import FILES_REMEDY, UnusableFile, client_context

if TYPE_CHECKING:
    import ssl
    from pathlib import Path

    from pydantic import SecretStr


class TlsFiles(Protocol):
    """A settings group that names certificates."""

    @property
    def cafile(self) -> Path | None: ...
    @property
    def certfile(self) -> Path | None: ...
    @property
    def keyfile(self) -> Path | None: ...
    @property
    def key_password(self) -> SecretStr | None: ...


def tls_context(
    files: TlsFiles, prefix: str, error: type[CdcError] = SettingsError
) -> ssl.SSLContext:
    """Build a client TLS context from the certificate files in the settings.

    If a file is unusable, raises ``error`` with the name of its environment variable.
    ``prefix`` is the start of that name, such as ``CDC_REDIS__``.
    """
    try:
        return client_context(
            cafile=files.cafile,
            certfile=files.certfile,
            keyfile=files.keyfile,
            key_password=files.key_password,
        )
    except UnusableFile as exc:
        raise error(f"{prefix}{exc}", hint=FILES_REMEDY) from None
