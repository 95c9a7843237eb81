"""Maps outbox rows to events. Start at ``mapping``, then read ``event_builder``.

By default, a payload passes through as the bytes that Postgres printed, unparsed.

The C modules are optional. They hand anything unusual back to Python, so that each
error is implemented once, and differential tests check that both produce the same
bytes. A table with an envelope always takes the Python path.
"""

import importlib
from typing import Any, Final

from cdc.outbox.deprecated import Binding, Mapping, Run, Stamp
from cdc.outbox.event import (
    LAST,
    Event,
    EventBatch,
    batch_of,
    mark_last,
    without_detected_headers,
)
from cdc.outbox.event_builder import IS_COMPILED, RowMapper, TransactionHeaders
from cdc.outbox.mapping import (
    DEFAULT_TOPIC,
    Columns,
    EventMapping,
    TableName,
    parse_tables,
)
from cdc.outbox.topic import Template, check_topic, constant_topics

__all__ = [
    "DEFAULT_TOPIC",
    "IS_COMPILED",
    "LAST",
    "Binding",
    "Columns",
    "Event",
    "EventBatch",
    "EventMapping",
    "Mapping",
    "Policy",
    "Refusals",
    "RowMapper",
    "Run",
    "Stamp",
    "TableName",
    "Template",
    "TransactionHeaders",
    "batch_of",
    "check_topic",
    "constant_topics",
    "mark_last",
    "parse_tables",
    "without_detected_headers",
]

_MOVED: Final = {"Policy": "cdc.parking.policy", "Refusals": "cdc.parking.policy"}


def __getattr__(name: str) -> Any:
    """Import a name that has moved to another package, for backward compatibility."""
    if name not in _MOVED:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_MOVED[name]), name)
