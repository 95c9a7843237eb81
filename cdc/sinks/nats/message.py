"""Converts between events and a stream's messages. Does no I/O.

:mod:`walferry.jetstream.headers` encodes the key and the headers.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from cdc.errors import RecordRefused, RecordTooLarge
from cdc.outbox.event import reference_of
from cdc.sinks.nats.config import Config, limit_of
from cdc.sinks.nats.subjects import is_covered
from cdc.sinks.reader import Record
from walferry.jetstream import headers
lazy from cdc.outbox import Event

TAG: Final = "cdc.relay"
"""The header by which a relay tells its own events from those of other publishers."""

_MAX_HEADER_BYTES: Final = 65_535
_CONTROL_BYTES: Final = 256
"""Room for the tag and the publisher's ``Nats-`` headers, besides the stream's name."""

_MAX_KNOWN_SUBJECTS: Final = 4096


class Outgoing(NamedTuple):
    """An event that is ready to be sent."""

    event: Event
    headers: dict[str, str]
    size_bytes: int


class Stored(NamedTuple):
    """A message that was read from the stream; anyone may have published it."""

    subject: str
    tag: str
    record: Record

    @property
    def sequence(self) -> int:
        """The message's number in the stream."""
        return self.record.offset


class Encoder:
    """Encodes events, and rejects those that the stream would not take.

    The server would fail their whole batch, without saying which event is at fault.

    Attributes:
        max_bytes: the size limit for an event's payload and headers together.

    """

    def __init__(self, config: Config, max_payload: int) -> None:
        self._stream, self._filters = config["name"], config.get("subjects", ())
        self._known: set[str] = set()
        limit, setting = min(
            (max_payload, "max_payload in the NATS server's configuration"),
            (
                limit_of(config, "max_msg_size"),
                f"max_msg_size of stream {self._stream}",
            ),
            # A larger event would wait until the stream is almost empty, or forever.
            (limit_of(config, "max_bytes") / 2, f"max_bytes of stream {self._stream}"),
        )
        self._remedy = f"raise {setting}"
        self.max_bytes = int(limit) - _CONTROL_BYTES - len(self._stream.encode())

    def encode(self, event: Event) -> Outgoing:
        """Return an event's message, or raise RecordRefused."""
        if event.topic not in self._known:
            self._require_subject(event)
        sent = headers.encode(event.key, event.headers, is_null=event.value is None)
        header_bytes = headers.size_of(sent)
        size = header_bytes + len(event.value or b"")
        if too_long := _too_long(header_bytes):
            raise _too_large(event, too_long, "shorten its key or its headers", 0)
        if size > self.max_bytes:
            found = f"{size} bytes with its headers, and {self.max_bytes} are allowed"
            raise _too_large(event, found, self._remedy, self.max_bytes)
        return Outgoing(event, sent, size)

    def _require_subject(self, event: Event) -> None:
        if not is_covered(event.topic, self._filters):
            raise RecordRefused(
                f"event {event.event_id} is for the subject {event.topic}, which stream"
                f" {self._stream} does not have",
                hint="add it to the stream's subjects",
                event_position=reference_of(event.headers),
                event_id=event.event_id,
            )
        if len(self._known) < _MAX_KNOWN_SUBJECTS:
            self._known.add(event.topic)


def header_problem(event: Event) -> str:
    """Return why no stream would take an event's headers; empty if they fit."""
    return _too_long(headers.size_of(headers.encode(event.key, event.headers)))


def stored_of(
    subject: str,
    received: Mapping[str, str] | None,
    payload: bytes,
    sequence: int,
    time_ms: int,
) -> Stored:
    """Decode a message that a consumer has delivered."""
    rest = dict(received or {})
    tag = rest.pop(TAG, "")
    key, value, pairs = headers.decode(rest, payload)
    event_id = (dict(pairs).get("id") or b"").decode(errors="replace")
    return Stored(
        subject, tag, Record(event_id, key, value, pairs, time_ms, 0, sequence)
    )


def _too_long(header_bytes: int) -> str:
    limit = _MAX_HEADER_BYTES - 2 * _CONTROL_BYTES
    if header_bytes <= limit:
        return ""
    return f"{header_bytes} bytes of headers, and {limit} are allowed"


def _too_large(event: Event, found: str, remedy: str, limit: int) -> RecordTooLarge:
    return RecordTooLarge(
        f"event {event.event_id} is too large for NATS: it has {found}",
        hint=remedy,
        topic=event.topic,
        limit_bytes=max(limit, 0),
        event_position=reference_of(event.headers),
        event_id=event.event_id,
    )
