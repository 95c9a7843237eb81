"""Builds a sink's TLS context from its settings."""

from __future__ import annotations

import ssl
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol, Self

from cdc.errors import CdcError, SettingsError
from slots.tls import FILES_REMEDY, UnusableFile, client_context

if TYPE_CHECKING:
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


class _ReloadingContext(ssl.SSLContext):
    """Gives each new connection the certificates that are on disk at that time.

    Client libraries keep one context for all their connections, and a context cannot
    forget a certificate authority. So this one delegates to another, which it replaces.
    """

    def __new__(cls, _files: TlsFiles) -> Self:
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, files: TlsFiles) -> None:
        self._files = files
        self._versions: list[object] | None = None
        self._reload()

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        return self._current().wrap_bio(*args, **kwargs)

    def wrap_socket(self, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
        return self._current().wrap_socket(*args, **kwargs)

    def _current(self) -> ssl.SSLContext:
        # During a renewal, a file may be missing, or the key may not match yet.
        with suppress(UnusableFile):
            self._reload()
        self._loaded.check_hostname = self.check_hostname
        self._loaded.verify_mode = self.verify_mode
        return self._loaded

    def _reload(self) -> None:
        files = self._files
        paths = files.cafile, files.certfile, files.keyfile
        versions = [_version(path) for path in paths if path]
        if versions != self._versions:
            self._loaded = client_context(
                cafile=files.cafile,
                certfile=files.certfile,
                keyfile=files.keyfile,
                key_password=files.key_password,
            )
            self._versions = versions


def _version(path: Path) -> object:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_ctime_ns


def tls_context(
    files: TlsFiles, prefix: str, error: type[CdcError] = SettingsError
) -> ssl.SSLContext:
    """Build a client TLS context that follows the certificate files in the settings.

    If a file is unusable, raises ``error`` with the name of its environment variable.
    ``prefix`` is the start of that name, such as ``CDC_REDIS__``.
    """
    try:
        return _ReloadingContext(files)
    except UnusableFile as exc:
        raise error(f"{prefix}{exc}", hint=FILES_REMEDY) from None
