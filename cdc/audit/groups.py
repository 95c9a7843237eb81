"""The result of ``cdc consumers``: its verdict, and its text, JSON and metrics."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

from prometheus_client import CollectorRegistry, Gauge, generate_latest

from cdc.sinks.backlogs import Backlog
from walferry_base.text import printable

_LABELS: Final = ("relay", "group", "topic")


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupsReport:
    """The consumer groups' backlogs at the Unix time ``now_s``."""

    relay: str
    backlogs: Sequence[Backlog]
    now_s: float
    max_age_s: float | None

    @property
    def is_healthy(self) -> bool:
        return not any(map(self._problem, self.backlogs))

    def lines(self) -> Iterator[str]:
        rows = [["group", "topic", "unread", "oldest", ""]]
        rows += [list(map(printable, self._row(one))) for one in self.backlogs]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        for row in rows:
            yield "  ".join(map(str.ljust, row, widths, strict=True)).rstrip()

    def document(self) -> dict[str, Any]:
        groups = [
            {
                "group": one.group or None,
                "topic": one.topic or None,
                "unread": one.unread,
                "is_estimate": one.is_estimate,
                "oldest_s": self._age_s(one),
                "problem": self._problem(one) or None,
            }
            for one in self.backlogs
        ]
        return {"relay": self.relay, "healthy": self.is_healthy, "groups": groups}

    def metrics(self) -> bytes:
        """Return Prometheus' text format. An unknown backlog has no size or age."""
        registry = CollectorRegistry()

        def gauge(name: str, text: str, labels: Sequence[str] = _LABELS) -> Gauge:
            return Gauge(name, text, labels, registry=registry)

        unread = gauge("walferry_group_unread_events", "Events not acknowledged")
        age = gauge("walferry_group_oldest_unread_seconds", "Age of the oldest of them")
        unknown = gauge("walferry_group_unknown", "1 if they cannot be counted, else 0")
        for one in self.backlogs:
            labels = self.relay, one.group, one.topic
            unknown.labels(*labels).set(one.unread is None)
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
        age_s = self._age_s(backlog)
        if age_s is not None and self.max_age_s is not None and age_s > self.max_age_s:
            return "exceeds --max-age"
        return backlog.reason

    def _row(self, backlog: Backlog) -> list[str]:
        age_s = self._age_s(backlog)
        unread = "unknown" if backlog.unread is None else str(backlog.unread)
        return [
            backlog.group or "-",
            backlog.topic or "-",
            f"about {unread}" if backlog.is_estimate else unread,
            "-" if age_s is None else str(timedelta(seconds=round(age_s))),
            self._problem(backlog),
        ]
