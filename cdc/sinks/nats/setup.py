"""Creates or adopts the stream for ``cdc init``, and judges it for ``cdc check``."""

import secrets
from collections.abc import Sequence
from http import HTTPStatus
from typing import Final

from cdc.check_result import CheckResult, failure, ok, warning
from cdc.errors import RequirementMissing
from cdc.sinks.nats.adoption import adopt
from cdc.sinks.nats.config import require_ready
from cdc.sinks.nats.creation import (
    REPLICAS,
    create,
    is_unfinished,
    limit_size,
    require_finished,
)
from cdc.sinks.nats.failures import FENCED, StreamMissing
from cdc.sinks.nats.message import Encoder
from cdc.sinks.nats.space import nearest_limit
from cdc.sinks.nats.subjects import fence_subject, is_covered
from walferry.jetstream.errors import ApiError
lazy from cdc.sinks.nats.stream import Stream

_SUBJECTS_OVERLAP: Final = 10065
_NO_SEQUENCE: Final = str(2**62)
_TRIAL_BYTES: Final = 256 << 10
"""A full account still has room for a message that is smaller than its events."""


async def make_stream(stream: Stream, subjects: Sequence[str]) -> list[str]:
    """Create the stream, or add what the relay needs to it; return what was done."""
    try:
        try:
            await stream.refresh()
        except StreamMissing:
            return [await create(stream, subjects), await limit_size(stream)]
        done = []
        if is_unfinished(stream):
            done.append(await limit_size(stream))
            await stream.refresh()
        return [*done, *await adopt(stream, subjects)]
    except ApiError as exc:
        if exc.status == HTTPStatus.SERVICE_UNAVAILABLE:
            raise
        remedy = (
            "set CDC_NATS__STREAM to the stream that has those subjects, or change"
            " CDC_OUTBOX__TOPIC"
            if exc.code == _SUBJECTS_OVERLAP
            else f"create the stream yourself, with the subjects {', '.join(subjects)},"
            " file storage and limits retention; then run `cdc init` again"
        )
        raise RequirementMissing(
            f"stream {stream.name} cannot be set up: {exc}", hint=remedy
        ) from exc


async def check_stream(
    stream: Stream, subjects: Sequence[str], topics: Sequence[str]
) -> list[CheckResult]:
    """Raise what a starting relay would; otherwise, judge the stream.

    ``subjects`` may be filters for the relay's events, and ``topics`` are some of the
    subjects that those have.
    """
    await stream.refresh()
    require_finished(stream)
    require_ready(stream.config, subjects)
    await _try_takeover(stream)
    name, replicas = f"stream {stream.name}", stream.config["num_replicas"]
    found = [ok("nats.stream", f"{name} stores each event once; replicas: {replicas}")]
    if replicas < REPLICAS and stream.is_clustered:
        detail = f"{name} has fewer than three replicas, so one server can lose events"
        found.append(warning("nats.replicas", detail, "set its num_replicas to 3"))
    if usage := nearest_limit(stream.config, stream.state):
        verdict = failure if usage.is_full else warning
        found.append(verdict("nats.space", usage.text, usage.remedy))
    for topic in topics:
        if not is_covered(topic, stream.config["subjects"]):
            detail = f"{name} lacks the subject {topic}, so its events are rejected"
            found.append(
                failure("nats.subjects", detail, "add it to the stream's subjects")
            )
    return found


async def _try_takeover(stream: Stream) -> None:
    """Make the requests of a takeover, without storing anything."""
    connection = stream.connection
    largest = Encoder(stream.config, connection.max_payload).max_bytes
    payload = b" " * min(largest, _TRIAL_BYTES)
    # Only for a batch does the server look at its free space before the sequence.
    headers = {
        "Nats-Batch-Id": secrets.token_hex(8),
        "Nats-Batch-Sequence": "1",
        "Nats-Batch-Commit": "1",
        "Nats-Expected-Last-Subject-Sequence": _NO_SEQUENCE,
    }
    try:
        await connection.ask(fence_subject(stream.name, "check"), payload, headers)
    except ApiError as exc:
        if exc.code != FENCED:
            raise
    await stream.prove_readable()
