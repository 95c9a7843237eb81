"""Runs ``cdc consumers``, which asks only the broker."""

import time
from collections.abc import Sequence
from typing import Final

from cdc.audit.groups import GroupsReport
from cdc.errors import RequirementMissing, SinkDenied, SinkUnavailable
from cdc.sinks.backlogs import Backlog, BacklogReader
from cdc.sinks.registry import sink_kinds
from cdc.wiring import relay_name, relay_topics, sink_of
lazy from cdc.settings import Settings

_UNSEEN: Final = "the broker shows no progress of it in this relay's topics"
_NO_GROUP: Final = (
    "the broker shows no group that has read this relay's topics; it hides those that"
    " this user may not describe, so name one with --group"
)


async def read_groups(
    settings: Settings, groups: Sequence[str], max_age_s: float | None
) -> GroupsReport:
    """Return the backlogs of these groups, or of all. What fails counts as unknown."""
    kind = sink_kinds().get(settings.sink)
    reader = sink_of(settings).record_reader if kind and not kind.monitoring else None
    if reader is None or not isinstance(reader, BacklogReader):
        raise RequirementMissing(
            f"the sink {settings.sink} cannot tell how far behind consumers are",
            hint=kind.monitoring if kind else "use the destination's own monitoring",
        )
    reason = _UNSEEN if groups else _NO_GROUP
    found: list[Backlog] = []
    try:
        async with reader:
            found = await reader.backlogs(relay_topics(settings), groups)
    except (SinkDenied, SinkUnavailable) as error:
        reason = f"{error}: {error.hint}"
    absent = set(groups or ([] if found else [""])) - {one.group for one in found}
    found += [Backlog(group, "", reason=reason) for group in absent]
    return GroupsReport(
        relay=relay_name(settings),
        backlogs=sorted(found, key=lambda one: (one.group, one.topic)),
        now_s=time.time(),
        max_age_s=max_age_s,
    )
