"""Creates or adopts the stream for ``cdc init``, and judges it for ``cdc check``."""

from collections.abc import Sequence
from http import HTTPStatus
from typing import Final

from cdc.check_result import CheckResult, failure, ok, warning
from cdc.errors import RequirementMissing
from cdc.sinks.nats.config import (
    adopted,
    limit_of,
    new_config,
    require_ready,
    require_safe,
)
from cdc.sinks.nats.failures import NOT_CLUSTERED, OTHER_MARKER, StreamMissing
from cdc.sinks.nats.subjects import is_covered, marker_subject
from walferry.jetstream.errors import ApiError
lazy from cdc.sinks.nats.stream import Stream

_REPLICAS: Final = 3
_USAGE: Final = {"max_msgs": "messages", "max_bytes": "bytes"}
_NEARLY_FULL: Final = 0.9
_SUBJECTS_OVERLAP: Final = 10065
_NO_SEQUENCE: Final = str(2**62)


async def make_stream(stream: Stream, subjects: Sequence[str]) -> list[str]:
    """Create the stream, or add what the relay needs to it; return what was done."""
    try:
        try:
            await stream.refresh()
        except StreamMissing:
            return await _create(stream, subjects)
        return await _adopt(stream, subjects)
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


async def _create(stream: Stream, subjects: Sequence[str]) -> list[str]:
    config = new_config(stream.name, subjects, _REPLICAS)
    try:
        await stream.api("STREAM.CREATE", config)
    except ApiError as exc:
        if exc.code != NOT_CLUSTERED:
            raise
        config = new_config(stream.name, subjects, 1)
        await stream.api("STREAM.CREATE", config)
    return [
        (
            f"stream {stream.name} created: subjects {', '.join(config['subjects'])};"
            f" replicas {config['num_replicas']}; events are kept for 7 days"
        )
    ]


async def _adopt(stream: Stream, subjects: Sequence[str]) -> list[str]:
    before = stream.config
    require_safe(before)
    after = adopted(before, subjects)
    if after == before:
        return []
    await stream.api("STREAM.UPDATE", after)
    added = [one for one in after["subjects"] if one not in before.get("subjects", ())]
    changes = [f"subject {one} added" for one in added]
    changes += ["atomic batches allowed"] * (not before.get("allow_atomic"))
    return [f"stream {stream.name}: {change}" for change in changes]


async def check_stream(
    stream: Stream, subjects: Sequence[str], topics: Sequence[str]
) -> list[CheckResult]:
    """Raise what a starting relay would; otherwise, judge the stream.

    ``subjects`` may be filters for the relay's events, and ``topics`` are some of the
    subjects that those have.
    """
    await stream.refresh()
    require_ready(stream.config, subjects)
    await _try_takeover(stream)
    name, replicas = f"stream {stream.name}", stream.config["num_replicas"]
    found = [ok("nats.stream", f"{name} stores each event once; replicas: {replicas}")]
    if replicas < _REPLICAS and stream.is_clustered:
        detail = f"{name} has fewer than three replicas, so one server can lose events"
        found.append(warning("nats.replicas", detail, "set its num_replicas to 3"))
    for limit, used in _USAGE.items():
        is_full = stream.state[used] >= _NEARLY_FULL * limit_of(stream.config, limit)
        if is_full and stream.config["discard"] == "new":
            detail = f"{name} is near its {limit}, at which delivery stops"
            found.append(warning("nats.space", detail, "raise it, or lower max_age"))
    for topic in topics:
        if not is_covered(topic, stream.config["subjects"]):
            detail = f"{name} lacks the subject {topic}, so its events are rejected"
            found.append(
                failure("nats.subjects", detail, "add it to the stream's subjects")
            )
    return found


async def _try_takeover(stream: Stream) -> None:
    """Make the requests of a takeover, without storing anything."""
    subject = marker_subject(stream.name, "check")
    try:
        await stream.connection.ask(
            subject, b"", {"Nats-Expected-Last-Subject-Sequence": _NO_SEQUENCE}
        )
    except ApiError as exc:
        if exc.code != OTHER_MARKER:
            raise
    await stream.prove_readable()
