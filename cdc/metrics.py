"""Defines the relay's metrics, with their labels and help texts.

Counters are updated per batch rather than per event, to keep them cheap. Gauges that
depend on the current time are computed on each scrape.
"""

from __future__ import annotations

import math
import time
from functools import partial
from importlib.metadata import version
from typing import TYPE_CHECKING, NamedTuple

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from cdc.position.record import KnownLosses
from cdc.relay_states import OPERATOR, State
from slots.lsn import ZERO, Lsn

if TYPE_CHECKING:
    from cdc.position.window import SentBatch, Window


BEHIND_S = 20.0
"""A streaming relay counts the events that it has not read once it is this far behind.

They are only sampled, which would misstate an ordinary delay.
"""

_MS = 1000
_LATENCY_BUCKETS_S = (
    *(0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5),
    *(1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0),
)


class Halt(NamedTuple):
    """Why a relay is not reading its source, and the monotonic time it stopped."""

    state: State
    since_s: float


class RelayMetrics:
    """A relay's metrics, in their own registry.

    Attributes:
        registry: the registry that the HTTP endpoint serves.
        window: tracks the unacknowledged batches; None while the relay is not
            streaming.
        halt: set from a failure until the relay streams or stands by again.
        oldest_unread_at_s: the commit time of the first event that waits in the slot.
        unread_until: the end of the WAL when that was sampled. A stream that has
            reached it has left no such event.

    """

    def __init__(self, registry: CollectorRegistry | None = None) -> None:
        self.registry = registry or CollectorRegistry()
        counter = partial(Counter, registry=self.registry)
        gauge = partial(Gauge, registry=self.registry)
        self.events = counter(
            "walferry_events_published", "Events that the broker has acknowledged"
        )
        self.transactions = counter(
            "walferry_transactions_published",
            "Fully acknowledged transactions",
        )
        self.skipped = counter(
            "walferry_changes_skipped",
            "Changes that are not published, by kind: those other than inserts, and"
            " repeated or foreign inserts",
            ["kind"],
        )
        self.errors = counter(
            "walferry_errors",
            "Errors that ended a stream or an attempt to start one, by kind",
            ["kind"],
        )
        self.sessions = counter(
            "walferry_sessions_started", "Replication streams started"
        )
        self.commit_to_ack = Histogram(
            "walferry_commit_to_ack_seconds",
            "Time from a commit to the broker's acknowledgement; observed once for each"
            " batch, for its oldest commit",
            buckets=_LATENCY_BUCKETS_S,
            registry=self.registry,
        )
        self.last_ack = gauge(
            "walferry_last_ack_timestamp_seconds",
            "When the broker last acknowledged something, as Unix time; 0 if never",
        )
        self._confirmed = gauge(
            "walferry_confirmed_lsn_bytes",
            "Confirmed WAL position, in bytes",
        )
        # Computed on each scrape.
        for name, meaning, value in (
            (
                "walferry_in_flight_events",
                "Events that are sent and not yet acknowledged",
                lambda: self.window.events if self.window else 0,
            ),
            (
                "walferry_in_flight_bytes",
                "Size of the events that are sent and not yet acknowledged",
                lambda: self.window.size_bytes if self.window else 0,
            ),
            (
                "walferry_window_full_seconds",
                "How long backpressure (CDC_WINDOW__BYTES) has paused reading",
                self.window_full_s,
            ),
            (
                "walferry_oldest_unacked_seconds",
                (
                    "Age of the oldest unacknowledged commit, also if the relay has not"
                    " received it yet; 0 if none is known"
                ),
                self.oldest_unacked_s,
            ),
        ):
            gauge(name, meaning).set_function(value)
        self._state = gauge(
            "walferry_state",
            "1 for the current state of the relay, 0 for the others",
            ["state"],
        )
        self._leader = gauge(
            "walferry_leader", "1 while this relay is the leader, else 0"
        )
        self.healthy = gauge(
            "walferry_healthy",
            "1 while /status lists no problem, else 0",
        )
        self.retention_stalled = gauge(
            "walferry_retention_stalled_seconds",
            "How long pruning has failed or been unable to delete old rows; 0 while it"
            " works or is off",
        )
        self._deleted_rows = gauge(
            "walferry_rows_deleted_unpolled",
            "Outbox rows that were deleted before a poll saw them, at least; 0 once"
            " accepted",
        )
        self._outage = gauge(
            "walferry_outage_seconds",
            "How long the slot was missing: rows that were both inserted and deleted in"
            " that time are not published. 0 if it never was, or once accepted",
        )
        self._parked = gauge(
            "walferry_parked_events",
            "Parked events, including those blocked by an earlier one of their key",
        )
        self._backlog_events = gauge(
            "walferry_backlog_events",
            "Committed events that a polling relay has not published; 0 with a slot",
        )
        self._backlog_age = gauge(
            "walferry_backlog_age_seconds",
            "Age of the oldest event in the backlog of a polling relay; 0 with a slot",
        )
        self.rejected = counter(
            "walferry_events_refused",
            "Rejected events, by policy",
            ["policy"],
        )
        info = gauge(
            "walferry_build_info", "Always 1; the version is the label", ["version"]
        )
        info.labels(version=version("walferry")).set(1)
        self.window: Window | None = None
        self._detached_oldest_at_s: float | None = None  # Unix time
        self._streaming_since = math.inf  # monotonic
        self._backlog_s = 0.0
        self.halt: Halt | None = None
        self.oldest_unread_at_s: float | None = None  # Unix time
        self.unread_until: Lsn = ZERO
        self._acknowledged_at = -math.inf  # monotonic
        self.confirmed_lsn: Lsn = ZERO
        self.losses = KnownLosses()
        self.parked_events = 0
        self.state(State.STARTING)

    def state(self, current: State) -> None:
        """Record the relay's current state."""
        for state in State:
            self._state.labels(state=state.value).set(float(state is current))
        is_leader = current in (State.STREAMING, State.DRAINING)
        self._leader.set(float(is_leader))
        if current is State.STREAMING:
            self._streaming_since = time.monotonic()
        if current is State.STANDBY:
            # The leader will publish the events that we left unacknowledged.
            self._detached_oldest_at_s = None
            self.show_losses(KnownLosses())
        if current in (State.STREAMING, State.STANDBY):
            self.halt = self.oldest_unread_at_s = None
        elif current in (State.RETRYING, State.STUCK, State.RESNAPSHOT, *OPERATOR):
            since_s = self.halt.since_s if self.halt else time.monotonic()
            self.halt = Halt(current, since_s)

    def acknowledged(self, batch: SentBatch, *, now_s: float) -> None:
        self._detached_oldest_at_s = None
        self._acknowledged_at = time.monotonic()
        self.events.inc(batch.events - batch.rejected)
        self.transactions.inc(batch.transactions)
        self.last_ack.set(now_s)
        # Clamp at zero, since the server's clock may be ahead of ours.
        self.commit_to_ack.observe(max(0.0, now_s - batch.committed_at_s))

    def confirmed(self, position: Lsn) -> None:
        self.confirmed_lsn = position
        self._confirmed.set(float(position))

    def show_losses(self, losses: KnownLosses) -> None:
        """Report the losses in the stored position."""
        self.losses, outage, rows = losses, losses.outage, losses.deleted_rows
        # Report at least 1 ms, since 0 means no outage.
        lasted_ms = 0 if outage is None else max(1, outage.until_ms - outage.since_ms)
        self._outage.set(lasted_ms / _MS)
        self._deleted_rows.set(rows.rows if rows else 0)

    def show_backlog(self, events: float, age_s: float) -> None:
        """Show the backlog of a polling relay; NaN if it cannot be measured."""
        self._backlog_events.set(events)
        self._backlog_age.set(age_s)
        self._backlog_s = 0.0 if math.isnan(age_s) else age_s

    def show_parked(self, events: int) -> None:
        self.parked_events = events
        self._parked.set(events)

    def oldest_unacked_s(self) -> float:
        """Return the age of the oldest unacknowledged commit in seconds, 0 if none.

        The age keeps growing while the relay is disconnected. Then, and while the relay
        is behind, it also covers the unread events that the source's monitor reports.
        """
        since_s = self._oldest_commit_at_s()
        is_behind = self.window and self.window.position < self.unread_until
        commits_s = since_s, self.oldest_unread_at_s if self.halt or is_behind else None
        ages_s = [0.0, *(time.time() - one for one in commits_s if one is not None)]
        if self.halt or self._backlog_s >= BEHIND_S:
            ages_s.append(self._backlog_s)
        return max(ages_s)

    def detach_window(self) -> None:
        """Stop tracking a closed stream's batches, but keep the oldest commit time."""
        self._detached_oldest_at_s = self._oldest_commit_at_s()
        self.window, self._streaming_since = None, math.inf

    def _oldest_commit_at_s(self) -> float | None:
        """Return when the oldest event that was sent but not acknowledged committed."""
        oldest = self.window.oldest if self.window else None
        if oldest is None and time.monotonic() - self._streaming_since > BEHIND_S:
            # This stream has not resent what the last one left: those events may be
            # parked or recovered. Any that still wait now count as unread.
            self._detached_oldest_at_s = None
        if self._detached_oldest_at_s is None and oldest:
            return oldest.committed_at_s
        return self._detached_oldest_at_s

    def oldest_unacknowledged_s(self) -> float:
        """Return how long ago the oldest unacknowledged batch was sent; 0 if none.

        This is used instead of the commit's age to detect a stalled sink, because every
        commit is old during a catch-up.
        """
        oldest = self.window and self.window.oldest
        return time.monotonic() - oldest.sent_at if oldest else 0.0

    def silence_s(self) -> float:
        """Return how long the sink has had events without acknowledging any."""
        since_last_s = time.monotonic() - self._acknowledged_at
        return min(self.oldest_unacknowledged_s(), since_last_s)

    def window_full_s(self) -> float:
        """Return how long backpressure has paused reading; 0 if it is not paused."""
        since = self.window and self.window.full_since
        return time.monotonic() - since if since else 0.0
