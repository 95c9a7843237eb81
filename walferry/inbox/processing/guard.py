"""Keeps a handler from committing or rolling back the inbox's transaction.

COMMIT evaluates a WITH HOLD cursor, and the cast in this one always fails. While it is
open, a commit therefore rolls back on every driver, instead of storing the id with half
of the handler's changes. CLOSE succeeds only in the same transaction, and only if that
transaction has not failed.
"""

import re
from secrets import token_hex
from typing import Any, Final

from walferry.connections import Query, Steps, is_sqlite
from walferry.inbox.processing.transient import causes
from walferry.transactions import ask

ROLLED_BACK: Final = (
    "the handler rolled back its transaction, or caught a database error without a"
    " savepoint"
)

# With a token, because an error can quote an event, which may contain any known text.
_COMMIT_REFUSED: Final = f"walferry: an inbox handler must not commit [{token_hex(6)}]"
_FORBID_COMMIT: Final = f"""
DECLARE walferry_handler NO SCROLL CURSOR WITH HOLD FOR
SELECT CAST('{_COMMIT_REFUSED} in backend ' || pg_catalog.pg_backend_pid() AS int)
"""
# With the number, as SQLAlchemy quotes the statement in any other error of it too.
_IS_COMMIT_REFUSED: Final = re.compile(rf"{re.escape(_COMMIT_REFUSED)} in backend \d")
_ALLOW_COMMIT: Final = "CLOSE walferry_handler"


async def forbid_commit(connection: Any) -> None:
    await ask(connection, _execute(_FORBID_COMMIT))


async def allow_commit(connection: Any) -> None:
    try:
        await ask(connection, _execute(_ALLOW_COMMIT))
    except Exception as error:
        raise RuntimeError(ROLLED_BACK) from error


def is_refused_commit(error: BaseException) -> bool:
    return any(_IS_COMMIT_REFUSED.search(str(one)) for one in causes(error))


def _execute(sql: str) -> Steps[None]:
    # A test on SQLite goes without the guard.
    if not (yield from is_sqlite()):
        yield Query(sql, has_rows=False)
