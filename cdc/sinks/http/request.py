"""The headers and signatures of an event's request. Does no I/O."""

from __future__ import annotations

import base64
import hmac
import re
from functools import lru_cache
from itertools import chain
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

if TYPE_CHECKING:
    from collections.abc import Sequence

    from cdc.outbox import Event

MAX_HEADERS: Final = 64
MAX_HEADER_BYTES: Final = 7 << 10
"""Common servers refuse 100 headers, or 8 KiB; the client adds a few of its own."""

_PRINTABLE: Final = bytes(range(0x20, 0x7F))
_UNESCAPED: Final = _PRINTABLE.translate(None, b' "%')
"""The bytes that the CloudEvents HTTP binding does not escape in a header value."""

# quote() is slow, and nearly all values have nothing to escape.
_IS_PRINTABLE: Final = re.compile(b"[%s]*" % re.escape(_PRINTABLE)).fullmatch
_IS_UNESCAPED: Final = re.compile(b"[%s]*" % re.escape(_UNESCAPED)).fullmatch
_IS_PLAIN_ID: Final = re.compile(r"[\w~-]*", re.ASCII).fullmatch

_STANDARD: Final = frozenset({"traceparent", "tracestate", "baggage", "content-type"})
"""These headers have their own syntax, so spaces and % in them must not be escaped."""


def headers_of(
    event: Event, *, content_type: str, idempotency_key: bool
) -> list[tuple[str, str]]:
    """Return the headers that are the same in every attempt."""
    event_id = _webhook_id(event)
    headers = [
        ("webhook-id", event_id),
        ("walferry-topic", _text(event.topic.encode())),
    ]
    if idempotency_key:
        headers.append(("idempotency-key", f'"{event_id}"'))
    if event.key is not None:
        headers.append(("walferry-key", _text(event.key)))
    if event.value is None:
        headers.append(("walferry-null", "1"))
    standard = {"content-type": content_type} if content_type else {}
    for name, value in event.headers:
        if value is None or name == "id":
            continue
        field = _field_name(name)
        if field in _STANDARD:
            standard[field] = _standard_text(value.strip())
        else:
            headers.append((field, _text(value)))
    return [*headers, *standard.items()]


def is_oversized(headers: Sequence[tuple[str, str]]) -> bool:
    """Return whether a server with default limits may refuse these headers."""
    size = len("".join(chain.from_iterable(headers))) + len(": \r\n") * len(headers)
    return len(headers) > MAX_HEADERS or size > MAX_HEADER_BYTES


def signature_headers(
    event: Event, keys: Sequence[bytes], now_s: int
) -> list[tuple[str, str]]:
    """Return the Standard Webhooks headers of one attempt, with a signature per key."""
    if not keys:
        return []
    content = f"{_webhook_id(event)}.{now_s}.".encode() + (event.value or b"")
    signatures = " ".join([_signature(key, content) for key in keys])
    return [("webhook-timestamp", str(now_s)), ("webhook-signature", signatures)]


def signing_keys(secrets: str) -> list[bytes]:
    """Decode comma- or space-separated secrets; raise ValueError if malformed."""
    try:
        keys = [
            base64.b64decode(one + "=" * (-len(one) % 4), validate=True)
            for one in encoded_keys(secrets)
        ]
    except ValueError:
        keys = [b""]
    if not all(keys):
        raise ValueError(
            "each secret must be whsec_ followed by base64; to generate one:"
            " echo whsec_$(openssl rand -base64 32)"
        )
    return keys


def encoded_keys(secrets: str) -> list[str]:
    """Return the base64 part of each secret."""
    return [one.removeprefix("whsec_") for one in secrets.replace(",", " ").split()]


def _signature(key: bytes, content: bytes) -> str:
    return "v1," + base64.b64encode(hmac.digest(key, content, "sha256")).decode()


def _webhook_id(event: Event) -> str:
    if _IS_PLAIN_ID(event.event_id):
        return event.event_id
    # A dot separates the parts of the signed content.
    return quote(event.event_id, "").replace(".", "%2E")


@lru_cache(maxsize=MAX_HEADERS)
def _field_name(name: str) -> str:
    return name.lower() if name.lower() in _STANDARD else quote(_prefixed(name), "")


def _prefixed(name: str) -> str:
    """Prefix a header name, so that rows cannot set Host, Authorization and so on.

    The prefix also protects the headers that walferry itself sets.
    """
    if name == "type" or name.startswith("cdc."):  # reserved, so never from a row
        return f"walferry-{name.removeprefix('cdc.')}"
    return name if name.lower().startswith("ce-") else f"walferry-header-{name}"


def _text(value: bytes) -> str:
    return value.decode() if _IS_UNESCAPED(value) else quote(value, _UNESCAPED)


def _standard_text(value: bytes) -> str:
    return value.decode() if _IS_PRINTABLE(value) else quote(value, _PRINTABLE)
