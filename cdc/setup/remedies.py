"""Names the setting that decides whether a rejected row can be published."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from cdc.sinks.registry import sink_kinds

if TYPE_CHECKING:
    from cdc.settings import Settings

_SETTINGS: Final = {
    "its id is NULL": "CDC_OUTBOX__COLUMNS__ID",
    "its headers column": "CDC_OUTBOX__COLUMNS__HEADERS",
    "its partition column": "CDC_OUTBOX__COLUMNS__PARTITION",
    "its timestamp column": "CDC_OUTBOX__COLUMNS__TIMESTAMP",
    "neither key nor payload": "CDC_OUTBOX__COLUMNS__PAYLOAD",
    "in its envelope": "CDC_RECORD__ENVELOPE",
}
_TOPIC: Final = ("its topic template", ": topic ")


def setting_at_fault(problem: str, settings: Settings) -> str:
    """Return the setting behind a row's problem; empty if no single one is."""
    if any(words in problem for words in _TOPIC):
        return topic_setting(settings)
    return next((name for words, name in _SETTINGS.items() if words in problem), "")


def topic_setting(settings: Settings) -> str:
    """Return the setting that holds the sink's topic template."""
    sink = sink_kinds().get(settings.sink)
    return "CDC_OUTBOX__TOPIC" if sink is None else sink.topic_setting
