"""Notices a standby that no longer gets or replays the primary's WAL.

To a relay that streams from it, such a standby looks like an idle outbox. An idle
primary also sends nothing, so silence counts only together with a cause.

Only an archive feeds some standbys, so a missing WAL receiver proves nothing there. But
many that stream have a ``restore_command`` too, as a fallback. The relay tells them
apart by whether it has seen them stream.
"""

from typing import Final

from cdc.relay.health import Problem
from walferry_base.postgres import Connection
from walferry_base.postgres.standbys import is_on_standby
from walferry_base.units import show_seconds

_PATIENCE_S: Final = 120.0
"""Long enough for a restart of the primary, or a switchover."""

# Without pg_read_all_stats, the view shows only the pid of a connected receiver.
_REPLAY: Final = """
SELECT pg_catalog.pg_last_wal_replay_lsn()::text,
       pg_catalog.pg_last_wal_receive_lsn() > pg_catalog.pg_last_wal_replay_lsn(),
       (SELECT pid FROM pg_catalog.pg_stat_wal_receiver
         WHERE coalesce(status, 'streaming') = 'streaming'),
       pg_catalog.current_setting('restore_command') <> ''
"""
_NOT_RECEIVING: Final = (
    "is not connected to a primary",
    "see that standby's log, and check its primary_conninfo and the primary",
)
_NOT_REPLAYING: Final = (
    "has received WAL that it does not replay",
    "on that standby, end the query that blocks it, or SELECT pg_wal_replay_resume()",
)


class ReplayWatch:
    """Follows the replay of the server that the relay streams from.

    It outlasts a session, so that a reconnect does not end the alarm.

    Attributes:
        problem: set while the replay has stood still for long, and for a reason.

    """

    def __init__(self) -> None:
        self.problem: Problem | None = None
        self._streamed: set[tuple[str, int]] = set()  # the standbys seen receiving WAL
        self._replayed: str | None = None
        self._receiver: int | None = None
        self._healthy_at = self._looked_at = 0.0

    def stalled_s(self) -> float:
        """Return how long events may have waited on the primary; 0 if all is well."""
        return self._looked_at - self._healthy_at if self.problem else 0.0

    async def look(self, connection: Connection, now_s: float) -> None:
        """Read the state of the replay; ``now_s`` is a monotonic time."""
        if not is_on_standby(connection):
            self.problem = self._replayed = None
            return
        ((replayed, is_behind, receiver, has_archive),) = await connection.rows(_REPLAY)
        # A receiver that the primary turns away can be seen once, but not twice.
        address = connection.info.host, connection.info.port
        if is_streaming := receiver is not None and receiver == self._receiver:
            self._streamed.add(address)
        has_only_archive = has_archive and address not in self._streamed
        is_fed = is_streaming or has_only_archive
        if replayed != self._replayed or (is_fed and not is_behind):
            self._healthy_at = now_s
        self._replayed, self._receiver, self.problem = replayed, receiver, None
        self._looked_at = now_s
        if (still_s := now_s - self._healthy_at) > _PATIENCE_S:
            cause, remedy = _NOT_REPLAYING if is_fed else _NOT_RECEIVING
            self.problem = Problem(
                f"the standby that the relay streams from {cause}, and has not"
                f" advanced for {show_seconds(still_s)}, so events may wait on the"
                " primary",
                remedy,
            )
