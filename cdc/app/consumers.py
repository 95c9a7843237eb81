"""Runs ``cdc consumers``, which asks only the broker."""

import asyncio
import time
from collections.abc import Sequence
from typing import Final

from cdc.audit.groups import GroupsReport, paces
from cdc.errors import RequirementMissing, SinkDenied, SinkUnavailable
from cdc.sinks.backlogs import Backlog, BacklogReader, RelayTopics
from cdc.sinks.registry import sink_kinds
from cdc.wiring import relay_name, relay_topics, sink_of
lazy from cdc.settings import Settings

_SAMPLE_S: Final = 5.0
"""The time between two samples. Most Kafka clients commit this often by default."""

_UNSEEN: Final = "the broker shows no progress of it in this relay's topics"
_NOT_READ: Final = "it does not read this topic, or the relay has no such topic"
_NO_GROUP: Final = (
    "the broker shows no group that has read this relay's topics; it hides those that"
    " this user may not describe, so name one with --group"
)


async def read_groups(
    settings: Settings,
    groups: Sequence[str],
    *,
    expected: Sequence[str],
    max_age_s: float | None,
    with_rates: bool,
) -> GroupsReport:
    """Return the backlogs of these groups, or of all. What fails counts as unknown.

    Each of ``groups`` must read the ``expected`` topics.
    """
    kind = sink_kinds().get(settings.sink)
    reader = sink_of(settings).record_reader if kind and not kind.monitoring else None
    if reader is None or not isinstance(reader, BacklogReader):
        raise RequirementMissing(
            f"the sink {settings.sink} cannot tell how far behind consumers are",
            hint=kind.monitoring if kind else "use the destination's own monitoring",
        )
    relay = relay_name(settings)
    topics = relay_topics(settings)._replace(relay=relay, expected=expected)
    reason = _UNSEEN if groups else _NO_GROUP
    found: list[Backlog] = []
    measured = None
    try:
        async with reader:
            began = time.monotonic()
            found = await reader.backlogs(topics, groups)
            if with_rates:
                await asyncio.sleep(began + _SAMPLE_S - time.monotonic())
                earlier, seconds = found, time.monotonic() - began
                found = await reader.backlogs(topics, groups)
                measured = paces(earlier, found, seconds)
    except (SinkDenied, SinkUnavailable) as error:
        found, reason = [], f"{error}: {error.hint}"
    found += _missing([one for one in found if one.is_checked], groups, topics, reason)
    found.sort(key=lambda one: (one.group, one.topic))
    return GroupsReport(
        relay=relay,
        backlogs=[one for one in found if one.is_checked],
        unchecked=[one for one in found if not one.is_checked],
        now_s=time.time(),
        max_age_s=max_age_s,
        paces=measured,
    )


def _missing(
    found: Sequence[Backlog], groups: Sequence[str], topics: RelayTopics, reason: str
) -> list[Backlog]:
    """Return an unknown backlog for all that was asked for, and is not there."""
    absent = set(groups or ([] if found else [""])) - {one.group for one in found}
    seen = {(one.group, one.topic) for one in found if one.topic}
    wanted = {(group, topic) for group, _ in seen for topic in topics.expected}
    return [Backlog(group, "", reason=reason) for group in absent] + [
        Backlog(group, topic, reason=_NOT_READ) for group, topic in wanted - seen
    ]
