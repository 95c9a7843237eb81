"""Turns a URL, logins and certificates into the options of a connection."""

import re
import ssl
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path
from typing import Any, Final
lazy from os import PathLike

from walferry.errors import UsageError
from walferry.jetstream.address import Address, parse_url
from walferry.jetstream.errors import MissingFile, UnusableFile

type File = str | PathLike[str]

_JWT: Final = re.compile(r"^\s*(eyJ[\w-]+\.[\w-]+\.[\w-]+)\s*$", re.MULTILINE)
_SEED: Final = re.compile(r"^\s*(SU[A-D][A-Z2-7]{55})\s*$", re.MULTILINE)
_TLS_OPTIONS: Final = ("cafile", "certfile", "keyfile", "tls_first")


@dataclass(frozen=True, slots=True)
class Access:
    """Where and how to connect. Files are read for each connection, so they may change.

    Attributes:
        url: see :func:`walferry.jetstream.address.parse_url`.
        creds_file: a user's JWT and seed, or only the seed of an NKey.
        password_file: the password of the URL's user, or a token if the URL has none.
        cafile: the certificate authorities to trust; by default the system's.
        certfile: the client's certificate, for mutual TLS.
        keyfile: its private key, if that is not in ``certfile``.
        key_password: the password of that key.
        tls_first: whether the server has ``handshake_first`` set.
        prefix: if the options come from environment variables, how their names begin.

    Raises:
        UsageError: the URL is invalid, or the options contradict it.

    """

    url: str = field(repr=False)
    _: KW_ONLY
    creds_file: File | None = None
    password_file: File | None = None
    cafile: File | None = None
    certfile: File | None = None
    keyfile: File | None = None
    key_password: str = field(default="", repr=False)
    tls_first: bool = False
    prefix: str = ""

    def __post_init__(self) -> None:
        try:
            address = self.address
        except ValueError as exc:
            raise UsageError(f"{self.option('url')} {exc}") from None
        given = [self.option(name) for name in _TLS_OPTIONS if getattr(self, name)]
        if given and not address.is_tls:
            raise UsageError(
                f"{' and '.join(given)}: set, but {self.option('url')} does not begin"
                " with tls://, so nothing would be encrypted"
            )
        if self.keyfile and not self.certfile:
            raise UsageError(
                f"{self.option('keyfile')} needs {self.option('certfile')}, the"
                " certificate that belongs to the key"
            )

    @property
    def address(self) -> Address:
        """The parsed URL."""
        return parse_url(self.url)

    def option(self, name: str) -> str:
        """Return the name under which the user knows an attribute."""
        return self.prefix + name.upper() if self.prefix else name

    def client_options(self) -> dict[str, Any]:
        """Read the files, and return the arguments for nats-py's ``connect()``."""
        options = self._login() | self._creds()
        if self.address.is_tls:
            options |= {"tls": self._tls(), "tls_handshake_first": self.tls_first}
        return options

    def _login(self) -> dict[str, Any]:
        user, password = self.address.user, self.address.password
        if self.password_file:
            secret = self._read("password_file").strip("\r\n")
            return {"user": user, "password": secret} if user else {"token": secret}
        if password is not None:
            return {"user": user, "password": password}
        return {"token": user} if user else {}

    def _creds(self) -> dict[str, Any]:
        # nats-py's own parser fails on CRLF, and never returns if a section is missing.
        if not self.creds_file:
            return {}
        text = self._read("creds_file")
        jwt, seed = _JWT.search(text), _SEED.search(text)
        if seed is None:
            raise UnusableFile(
                f"{self.option('creds_file')}: the file has no user's seed",
                "name the file that `nsc generate creds` writes",
            )
        if jwt is None:
            return {"nkeys_seed_str": seed[1]}
        from nats.aio.client import RawCredentials

        creds = f"BEGIN NATS USER JWT\n{jwt[1]}\nBEGIN USER NKEY SEED\n{seed[1]}\n"
        return {"user_credentials": RawCredentials(creds)}

    def _tls(self) -> ssl.SSLContext:
        try:
            context = ssl.create_default_context(cafile=self.cafile)
        except OSError as exc:  # includes SSLError
            raise self._unusable(exc, "cafile") from None
        # This default demands extensions that many private authorities omit.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if self.certfile:
            try:
                context.load_cert_chain(self.certfile, self.keyfile, self.key_password)
            except OSError as exc:
                raise self._unusable(exc, "certfile", "keyfile") from None
        return context

    def _read(self, name: str) -> str:
        try:
            return Path(getattr(self, name)).read_text("utf-8-sig", errors="replace")
        except OSError as exc:
            raise self._unusable(exc, name) from None

    def _unusable(self, exc: OSError, *names: str) -> UnusableFile:
        # The path is not shown: people paste the secret itself in its place.
        error = MissingFile if isinstance(exc, FileNotFoundError) else UnusableFile
        return error(
            f"{' or '.join(map(self.option, names))} cannot be used:"
            f" {exc.strerror or type(exc).__name__}",
            "name a file of the right kind that this user may read",
        )
