"""Judges a stream's configuration, and writes that of a new one. Does no I/O.

The configuration is the JSON object of JetStream's API, in which a limit of 0 or -1
means none.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from cdc.errors import RequirementMissing
from cdc.sinks.nats.subjects import EVERYTHING, fence_subject, is_covered, overlaps

type Config = Mapping[str, Any]

CEILING: Final = "walferry.max_bytes"
"""The entry in a stream's metadata that holds its ceiling; see ``space``."""

NOT_MEASURED: Final = "unknown"
"""Its value until ``cdc init`` has measured the free space."""

NS_PER_MS: Final = 1_000_000
_KEEP_NS: Final = 7 * 86_400_000 * NS_PER_MS
_ADD_SUBJECT: Final = "run `cdc init`, or add it to the stream's subjects"
_TOO_EARLY: Final = "which deletes events before the relay has read them back"
_OTHER_STREAM: Final = (
    "set CDC_NATS__STREAM to a new name, and run `cdc init`; this stream can give up"
    " the subjects, and use the new one as its source, with a filter for them"
)
_UNUSABLE: Final = {
    "mirror": ("is a mirror", "set CDC_NATS__STREAM to the stream that it mirrors"),
    "sealed": ("is sealed", _OTHER_STREAM),
    "allow_msg_counter": ("holds only counters", _OTHER_STREAM),
    "no_ack": ("acknowledges nothing", "turn off its no_ack"),
    "subject_transform": (
        "changes subjects, so the relay could not find its events again",
        "remove its subject_transform, and set CDC_OUTBOX__TOPIC instead",
    ),
}


def limit_of(config: Config, name: str) -> float:
    """Return a limit such as ``max_bytes``; infinity if there is none."""
    limit: int = config.get(name, 0)
    return limit if limit > 0 else math.inf


def new_config(stream: str, subjects: Sequence[str], replicas: int) -> Config:
    """Return the configuration of the stream that ``cdc init`` creates."""
    if EVERYTHING in subjects:
        raise RequirementMissing(
            f"stream {stream} cannot be created, because CDC_OUTBOX__TOPIC has a column"
            " before its first dot, so its subjects are unknown",
            hint="begin it with a fixed word, as in outbox.{aggregatetype}; or create"
            " the stream with your subjects, and run `cdc init` again",
        )
    empty = {
        "name": stream,
        "storage": "file",
        "retention": "limits",
        "max_age": _KEEP_NS,
        # If someone adds a size limit, events wait in Postgres instead of being lost.
        "discard": "new",
        "num_replicas": replicas,
    }
    return adopted(empty, subjects)


def adopted(config: Config, subjects: Sequence[str]) -> Config:
    """Return a configuration with what the relay needs added to it.

    If the stream has only some of a filter's subjects, that is its owner's choice.
    """
    own = config.get("subjects", [])
    wanted = [*subjects, fence_subject(config["name"], "*")]
    added = [one for one in wanted if one != EVERYTHING and not overlaps(one, own)]
    return {**config, "subjects": [*own, *added], "allow_atomic": True}


def require_safe(config: Config) -> None:
    """Raise unless a stream can store each event once, provided it is adopted."""
    for fault, remedy in _faults(config):
        raise RequirementMissing(f"stream {config['name']} {fault}", hint=remedy)


def require_ready(config: Config, subjects: Sequence[str] = ()) -> None:
    """Raise unless a stream, as it is, can store events of these subjects once."""
    require_safe(config)
    name, fences = config["name"], fence_subject(config["name"], "*")
    if not config.get("allow_atomic"):
        raise RequirementMissing(
            f"stream {name} does not allow atomic batches",
            hint="run `cdc init`, or turn on the stream's allow_atomic",
        )
    if not is_covered(fences, config.get("subjects", ())):
        raise RequirementMissing(
            f"stream {name} lacks the subject {fences}, for the relay's markers",
            hint=_ADD_SUBJECT,
        )
    for subject in subjects:
        if not overlaps(subject, config["subjects"]):
            raise RequirementMissing(
                f"stream {name} lacks the subject {subject}", hint=_ADD_SUBJECT
            )


def _faults(config: Config) -> Iterator[tuple[str, str]]:
    yield from (fault for name, fault in _UNUSABLE.items() if config.get(name))
    if config["storage"] != "file":
        yield "is kept in memory, so a restart loses its events", _OTHER_STREAM
    if config.get("persist_mode") == "async":
        yield "acknowledges events before it has written them", _OTHER_STREAM
    if config["retention"] != "limits":
        yield f"has {config['retention']} retention, {_TOO_EARLY}", _OTHER_STREAM
    if limit_of(config, "max_msgs_per_subject") < math.inf:
        remedy = (
            "set its max_msgs_per_subject to -1; a stream with that limit can use this"
            " one as its source, with a subject filter"
        )
        yield f"limits the messages per subject, {_TOO_EARLY}", remedy
