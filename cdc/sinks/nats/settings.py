"""The settings of the NATS sink."""

from pathlib import Path
from typing import Annotated

from pydantic import Field, SecretStr

from cdc.setting_types.group import Group
from cdc.setting_types.values import UNSET, PartlySecret, PositiveSeconds, checked
from walferry.jetstream.address import Address, parse_url
from walferry.jetstream.names import check_name
from walferry_base.redaction import forms_of


def _check_url(url: SecretStr) -> None:
    if text := url.get_secret_value():
        parse_url(text)


def _shown_url(url: str) -> str:
    return url and parse_url(url).masked_url


def _url_secrets(url: str) -> list[str]:
    address = parse_url(url)
    if address.password is not None:
        return forms_of([address.password])
    # Beside a password file, this is a user's name, which may be an everyday word. So a
    # token is masked only as part of a URL.
    return [f"{form}@" for form in forms_of([address.user])]


def _check_stream(name: str) -> None:
    if wrong := check_name(name):
        raise ValueError(wrong)


Url = Annotated[
    SecretStr, checked(_check_url), PartlySecret(shown=_shown_url, secrets=_url_secrets)
]


class NatsSettings(Group):
    """NATS JetStream."""

    url: Url = Field(
        SecretStr(""),
        description="the server's URL: `nats://user:password@host:4222`, or `tls://`"
        " for TLS. A token takes the place of `user:password`. Separate the servers of"
        " a cluster with commas",
    )
    stream: Annotated[str, checked(_check_stream)] = Field(
        "outbox", description="the stream that stores the events; `cdc init` creates it"
    )
    creds_file: Annotated[Path | None, UNSET] = Field(
        None, description="a `.creds` file, or a file with the seed of an NKey"
    )
    password_file: Annotated[Path | None, UNSET] = Field(
        None,
        description="a file with the password, read for each new connection. If the URL"
        " names no user, it holds a token",
    )
    cafile: Annotated[Path | None, UNSET] = Field(
        None,
        description="for `tls://`: PEM file of trusted certificate authorities; by"
        " default the system's",
    )
    certfile: Annotated[Path | None, UNSET] = Field(
        None, description="for `tls://`: PEM file with the client certificate"
    )
    keyfile: Annotated[Path | None, UNSET] = Field(
        None, description="PEM file with its private key"
    )
    key_password: Annotated[SecretStr | None, UNSET] = Field(
        None, description="password of the key"
    )
    tls_first: bool = Field(
        default=False, description="for `tls://`: the server has `handshake_first` set"
    )
    timeout_s: PositiveSeconds = Field(
        10.0, description="the time limit for a reply. After it the relay reconnects"
    )

    @property
    def address(self) -> Address:
        """The parsed URL."""
        return parse_url(self.url.get_secret_value())
