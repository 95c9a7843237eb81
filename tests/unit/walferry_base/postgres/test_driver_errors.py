"""psycopg's client-side errors are permanent, unlike a lost connection."""

import psycopg
import pytest

from walferry_base.errors import ServerRefused, ServerUnavailable
from walferry_base.postgres import translated


@pytest.mark.parametrize(
    "error",
    [
        psycopg.DataError("timestamp too large (after year 10K): 'infinity'"),
        psycopg.ProgrammingError("only '%s', '%b', '%t' are allowed as placeholders"),
        psycopg.NotSupportedError("a client-side cursor cannot do this"),
    ],
)
def test_value_or_query_rejected_by_driver_is_not_retryable(
    error: psycopg.Error,
) -> None:
    with pytest.raises(ServerRefused) as told, translated():
        raise error

    assert str(error) in str(told.value)
    assert not told.value.retryable


@pytest.mark.parametrize(
    "error",
    [
        psycopg.OperationalError("the connection is lost"),
        psycopg.InterfaceError("the connection is closed"),
        psycopg.DatabaseError("server closed the connection unexpectedly"),
    ],
)
def test_broken_connection_is_retryable(error: psycopg.Error) -> None:
    with pytest.raises(ServerUnavailable, match="connection lost"), translated():
        raise error
