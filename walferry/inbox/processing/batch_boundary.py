"""Separates the events of a batch: flushes, and checks deferred constraints.

No order of calls to a session's commit hooks would be right for all of them, so such a
session gets no batches. A ``SET LOCAL`` stays in effect, because Postgres does not list
custom settings, and undoes them only by a rollback.
"""

from typing import Any, Final

from walferry.connections import (
    Query,
    Steps,
    is_session,
    is_sqlite,
    resolved,
    sync_session,
)
from walferry.transactions import ask, is_pool

# No row if nothing is deferrable. Otherwise the constraints that are only deferred on
# request, since SET CONSTRAINTS has no word for "as declared".
_DEFERRABLE: Final = """
SELECT string_agg(
    DISTINCT CAST(CAST(connamespace AS regnamespace) AS text) || '.'
        || quote_ident(conname), ', '
) FILTER (WHERE NOT condeferred AND has_schema_privilege(connamespace, 'USAGE'))
FROM pg_catalog.pg_constraint WHERE condeferrable HAVING count(*) > 0
"""
_MAX_FLUSHES: Final = 100  # as in Session.commit()


class CommitHooks(Exception):
    """The session has a hook that expects a commit for each event."""


class Boundary:
    """Separates the events of one transaction."""

    def __init__(self, database: Any, connection: Any, check: Query | None) -> None:
        self._connection = connection
        self._check = check
        self._session = resolved(connection) if is_session(connection) else None
        self._is_from_factory = is_pool(database)
        session = sync_session(self._session)
        is_kept = session is not None and not session.expire_on_commit
        self._kept = {id(one): one for one in session} if is_kept else {}

    @classmethod
    async def begin(cls, database: Any, connection: Any) -> Boundary:
        """Call this before the first handler."""
        boundary = cls(database, connection, await ask(connection, _deferred_check()))
        boundary.require_no_hooks()
        return boundary

    def require_no_hooks(self) -> None:
        """Raise CommitHooks if the application listens to the session's commits."""
        if self._session is None:
            return
        events = sync_session(self._session).dispatch
        for hook in (*events.before_commit, *events.after_commit):
            if not getattr(hook, "__module__", "").startswith("walferry."):
                name = getattr(hook, "__qualname__", None) or repr(hook)
                raise CommitHooks(f"its session has the commit hook {name}")

    async def end_event(self) -> None:
        """Write an event's pending changes, and check its deferred constraints."""
        self.require_no_hooks()  # the handler may have added one
        if hasattr(self._session, "run_sync"):
            await self._session.run_sync(self._reset)  # type: ignore[union-attr]
        elif self._session is not None:
            self._reset(self._session)
        if self._check:
            await ask(self._connection, _run(self._check))

    def _reset(self, session: Any) -> None:
        """Keep the next handler from reading this one's objects, which go stale."""
        for _ in range(_MAX_FLUSHES):
            session.flush()
            if not (session.new or session.dirty or session.deleted):
                break
        else:
            raise RuntimeError("a flush hook keeps changing the session")
        if self._is_from_factory:  # each event would have had a new session
            session.expunge_all()
            return
        for one in list(session):  # the application may still hold some of them
            if id(one) not in self._kept:
                session.expire(one)


def _deferred_check() -> Steps[Query | None]:
    """Return the statement that runs deferred triggers; None saves its round trip."""
    if (yield from is_sqlite()) or not (rows := (yield Query(_DEFERRABLE))):
        return None
    body = "SET CONSTRAINTS ALL IMMEDIATE; SET CONSTRAINTS ALL DEFERRED;"
    if immediate := rows[0][0]:
        body += f" SET CONSTRAINTS {immediate} IMMEDIATE;"
    # One statement, because some drivers accept no more.
    return Query(f"DO $walferry$ BEGIN {body} END $walferry$", has_rows=False)


def _run(query: Query) -> Steps[None]:
    yield query
