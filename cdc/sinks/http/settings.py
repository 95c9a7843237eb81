"""The settings of the HTTP sink."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal, TypeAlias

from pydantic import Field, SecretStr

from cdc.setting_types import LIST, UNSET, Group, PartlySecret, PositiveSeconds, checked
from cdc.sinks.http.endpoint import parse_url
from cdc.sinks.http.request import encoded_keys, signing_keys
from slots.redaction import MASK, forms_of


def check_header_value(text: str) -> None:
    """Raise ValueError unless the text, once stripped, can be sent as a header."""
    if not (text.isascii() and text.strip().isprintable()):
        raise ValueError("must be one line of ASCII text")


def _check_url(url: SecretStr) -> None:
    if text := url.get_secret_value():
        parse_url(text)


def _shown_url(url: str) -> str:
    return url and f"{parse_url(url).origin}/{MASK}"


def _url_secrets(url: str) -> list[str]:
    endpoint = parse_url(url)
    # A bare path, such as /events, also occurs in ordinary messages.
    return forms_of([url.strip()] if endpoint.path + endpoint.query != "/" else [])


Url: TypeAlias = Annotated[
    SecretStr, checked(_check_url), PartlySecret(shown=_shown_url, secrets=_url_secrets)
]
SigningSecrets: TypeAlias = Annotated[
    SecretStr,
    LIST,
    checked(lambda secrets: signing_keys(secrets.get_secret_value())),
    PartlySecret(
        shown=lambda secrets: secrets and MASK,
        secrets=lambda secrets: forms_of(encoded_keys(secrets)),
    ),
]
Authorization: TypeAlias = Annotated[
    SecretStr, checked(lambda value: check_header_value(value.get_secret_value()))
]


class HttpSinkSettings(Group):
    """The HTTP sink."""

    url: Url = Field(
        SecretStr(""),
        description="the endpoint that receives each event. Its path may contain"
        " `{topic}`, `{key}`, `{id}` and `{type}`",
    )
    method: Literal["POST", "PUT", "PATCH"] = Field(
        "POST", description="the method of every request"
    )
    content_type: Annotated[str, checked(check_header_value)] = Field(
        "application/json",
        description="the content type, unless the event has a header of that name",
    )
    signing_secrets: SigningSecrets = Field(
        SecretStr(""),
        description="Standard Webhooks secrets (`whsec_...`), separated by commas."
        " Each request is signed with all of them",
    )
    authorization: Annotated[Authorization | None, UNSET] = Field(
        None, description="the value of the `Authorization` header: `Bearer ...`"
    )
    authorization_file: Annotated[Path | None, UNSET] = Field(
        None,
        description="a file with that value or a bare bearer token, reread every"
        " second; it overrides `CDC_HTTP_SINK__AUTHORIZATION`",
    )
    idempotency_key: bool = Field(
        default=True, description="send the event's id as `Idempotency-Key`"
    )
    cafile: Annotated[Path | None, UNSET] = Field(
        None,
        description="PEM file of trusted certificate authorities; by default the"
        " system's",
    )
    certfile: Annotated[Path | None, UNSET] = Field(
        None, description="PEM file with the client certificate"
    )
    keyfile: Annotated[Path | None, UNSET] = Field(
        None, description="PEM file with its private key"
    )
    key_password: Annotated[SecretStr | None, UNSET] = Field(
        None, description="password of the key"
    )
    concurrency: int = Field(
        16,
        ge=1,
        le=1000,
        description="the limit on requests in flight; each key has at most one",
    )
    timeout_s: PositiveSeconds = Field(30.0, description="the timeout of one attempt")
    max_attempts: int = Field(
        20,
        ge=0,
        description="an event is rejected after this many timeouts or server errors"
        " between which other keys succeeded; 0 retries indefinitely",
    )
