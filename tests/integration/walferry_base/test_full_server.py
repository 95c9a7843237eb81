"""A server with no free connections is recognized in any language, and retried."""

import contextlib
lazy from collections.abc import Callable, Iterator

import psycopg
import pytest
from psycopg import errors as pg_errors
from pydantic import SecretStr

from walferry_base.errors import DatabaseMissing, ServerUnavailable
from walferry_base.postgres import Target, connect
lazy from cdc.local import LocalPostgres

pytestmark = pytest.mark.postgres

SETTINGS = {
    "max_connections": "4",
    "superuser_reserved_connections": "1",
    "max_wal_senders": "1",
}


@pytest.fixture(params=["15 in German", "18 in English"])
def small(
    request: pytest.FixtureRequest,
    private_postgres: Callable[..., LocalPostgres],
    monkeypatch: pytest.MonkeyPatch,
) -> LocalPostgres:
    """A server with few connections and one walsender."""
    major, _, language = request.param.partition(" in ")
    if language == "English":
        return private_postgres(major, settings=SETTINGS)
    # gettext honours LANGUAGE in any locale but C, and Debian's server is translated.
    monkeypatch.setenv("LANGUAGE", "de")
    return private_postgres(major, settings=SETTINGS | {"lc_messages": "C.utf8"})


def target_of(server: LocalPostgres, database: str = "postgres") -> Target:
    return Target(dsn=SecretStr(server.dsn(database)))


@contextlib.contextmanager
def taken(server: LocalPostgres) -> Iterator[None]:
    """Occupy every free connection."""
    with contextlib.ExitStack() as stack:
        for _ in range(int(SETTINGS["max_connections"])):
            stack.enter_context(psycopg.connect(server.dsn()))
        yield


async def test_too_many_connections_is_retryable_and_names_the_settings(
    small: LocalPostgres,
) -> None:
    is_german = small.version == "15"
    async with await connect(target_of(small), replication=True):
        with pytest.raises(ServerUnavailable) as no_walsender:
            await connect(target_of(small), replication=True)
    with taken(small), pytest.raises(ServerUnavailable) as no_connection:
        await connect(target_of(small))
    with pytest.raises(DatabaseMissing) as nowhere:
        await connect(target_of(small, "nowhere"))

    for caught in (no_walsender, no_connection):
        assert caught.value.sqlstate == pg_errors.TooManyConnections.sqlstate
        assert "raise max_connections or max_wal_senders" in caught.value.hint
    assert ("existiert nicht" in str(nowhere.value)) is is_german
