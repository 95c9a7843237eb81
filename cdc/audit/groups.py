"""The result of ``cdc consumers``: its verdict, and its text, JSON and metrics."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final, NamedTuple

from prometheus_client import CollectorRegistry, Gauge, generate_latest

from cdc.sinks.backlogs import Backlog
from walferry_base.text import printable

_LABELS: Final = ("relay", "group", "topic")
_NAMED: Final = 20
"""A note names this many groups. A shared cluster may have thousands."""

_NO_COMMIT: Final = (
    "no commit in this topic yet, so all of it counts; a new group that starts at"
    " `latest` looks behind until it commits"
)


class Pace(NamedTuple):
    """How fast a group acknowledges events, and when none will be left at that rate.

    ``caught_up_s`` is None if the backlog is not shrinking.
    """

    events_per_s: float
    caught_up_s: float | None


def paces(
    earlier: Sequence[Backlog], later: Sequence[Backlog], seconds: float
) -> dict[tuple[str, str], Pace]:
    """Compare two samples, by group and topic. One that was moved back has no pace."""
    before, found = {(one.group, one.topic): one for one in earlier}, {}
    for new in later:
        old = before.get((new.group, new.topic))
        if old is None or old.progress is None or new.progress is None:
            continue
        if old.unread is None or new.unread is None or new.progress < old.progress:
            continue
        caught_up_s = None if new.unread else 0.0
        if new.unread < old.unread:
            caught_up_s = round(new.unread * seconds / (old.unread - new.unread), 1)
        rate = round((new.progress - old.progress) / seconds, 1)
        found[new.group, new.topic] = Pace(rate, caught_up_s)
    return found


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupsReport:
    """The consumer groups' backlogs at the Unix time ``now_s``.

    Attributes:
        unchecked: the groups that get only a note.
        paces: None unless they were measured.

    """

    relay: str
    backlogs: Sequence[Backlog]
    now_s: float
    max_age_s: float | None
    unchecked: Sequence[Backlog] = ()
    paces: Mapping[tuple[str, str], Pace] | None = None

    @property
    def is_healthy(self) -> bool:
        return not any(map(self._problem, self.backlogs))

    def lines(self) -> Iterator[str]:
        measured = [] if self.paces is None else ["rate", "caught up in"]
        rows = [["group", "topic", "unread", "oldest", *measured, ""]]
        rows += [list(map(printable, self._row(one))) for one in self.backlogs]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        for row in rows:
            yield "  ".join(map(str.ljust, row, widths, strict=True)).rstrip()
        by_reason = defaultdict(list)
        for one in self.unchecked:
            by_reason[one.reason].append(printable(one.group))
        for reason, names in by_reason.items():
            more = f" and {len(names) - _NAMED} more" if names[_NAMED:] else ""
            yield f"not checked ({reason}): {', '.join(names[:_NAMED])}{more}"

    def document(self) -> dict[str, Any]:
        return {
            "relay": self.relay,
            "healthy": self.is_healthy,
            "groups": list(map(self._member, self.backlogs)),
            "not_checked": [
                {"group": one.group, "reason": one.reason} for one in self.unchecked
            ],
        }

    def metrics(self) -> bytes:
        """Return Prometheus' text format. Size and age cover the known partitions."""
        registry = CollectorRegistry()

        def gauge(name: str, text: str, labels: Sequence[str] = _LABELS) -> Gauge:
            return Gauge(name, text, labels, registry=registry)

        unread = gauge("walferry_group_unread_events", "Events not acknowledged")
        age = gauge("walferry_group_oldest_unread_seconds", "Age of the oldest of them")
        unknown = gauge("walferry_group_unknown", "1 if some cannot be counted, else 0")
        for one in self.backlogs:
            labels = self.relay, one.group, one.topic
            unknown.labels(*labels).set(bool(one.reason))
            if one.unread is not None:
                unread.labels(*labels).set(one.unread)
                age.labels(*labels).set(self._age_s(one) or 0)
        gauge(
            "walferry_group_checked_timestamp_seconds",
            "When the groups were last checked, Unix time",
            ["relay"],
        ).labels(self.relay).set(self.now_s)
        return generate_latest(registry)

    def _age_s(self, backlog: Backlog) -> float | None:
        if backlog.oldest_ms is None:
            return None
        return round(max(self.now_s - backlog.oldest_ms / 1000, 0), 3)

    def _problem(self, backlog: Backlog) -> str:
        age_s, limit_s = self._age_s(backlog), self.max_age_s
        if age_s is None or limit_s is None or age_s <= limit_s:
            return backlog.reason
        return _joined("exceeds --max-age", backlog.reason)

    def _member(self, backlog: Backlog) -> dict[str, Any]:
        member = {
            "group": backlog.group or None,
            "topic": backlog.topic or None,
            "unread": backlog.unread,
            "is_estimate": backlog.is_estimate,
            "oldest_s": self._age_s(backlog),
            "problem": self._problem(backlog) or None,
        }
        if self.paces is None:
            return member
        pace = self.paces.get((backlog.group, backlog.topic))
        return member | (pace._asdict() if pace else dict.fromkeys(Pace._fields))

    def _row(self, backlog: Backlog) -> list[str]:
        age_s = self._age_s(backlog)
        note = _NO_COMMIT if backlog.unread and not backlog.has_committed else ""
        return [
            backlog.group or "-",
            backlog.topic or "-",
            _unread(backlog),
            "-" if age_s is None else _duration(age_s),
            *self._pace(backlog),
            _joined(self._problem(backlog), note),
        ]

    def _pace(self, backlog: Backlog) -> list[str]:
        if self.paces is None:
            return []
        if (pace := self.paces.get((backlog.group, backlog.topic))) is None:
            return ["-", "-"]
        rate, left_s = pace
        return [
            f"{rate:.10g}/s",
            "not gaining" if left_s is None else _duration(left_s),
        ]


def _unread(backlog: Backlog) -> str:
    if backlog.unread is None:
        return "unknown"
    number = f"about {backlog.unread}" if backlog.is_estimate else str(backlog.unread)
    return f"{number} + unknown" if backlog.reason else number


def _duration(seconds: float) -> str:
    return str(timedelta(seconds=round(seconds)))


def _joined(*parts: str) -> str:
    return "; ".join(filter(None, parts))
