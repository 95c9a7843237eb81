"""Whether a connection authenticates the server."""

from typing import Any

import pytest

from cdc.check_result import Status
from cdc.table.requirements.check import check_tls


@pytest.mark.parametrize(
    ("host", "connection"),
    [
        ("10.0.0.1", {"sslmode": "prefer", "is_encrypted": False}),
        ("10.0.0.1", {"sslmode": "require", "is_encrypted": True}),
        ("db.example", {"sslmode": "verify-ca", "is_encrypted": True}),
    ],
)
def test_unverified_server_warns(host: str, connection: dict[str, Any]) -> None:
    found = check_tls(host, **connection)

    assert found.status is Status.WARNING
    assert connection["sslmode"] in found.detail
    assert ("not encrypted" in found.detail) is not connection["is_encrypted"]
    assert "sslmode=verify-full" in found.remedy


@pytest.mark.parametrize(
    ("host", "connection"),
    [
        ("127.0.0.1", {"sslmode": "prefer", "is_encrypted": False}),
        ("::1", {"sslmode": "disable", "is_encrypted": False}),
        ("localhost", {"sslmode": "prefer", "is_encrypted": False}),
        ("/run/postgresql", {"sslmode": "prefer", "is_encrypted": False}),
        ("10.0.0.1", {"sslmode": "verify-full", "is_encrypted": True}),
        ("10.0.0.1", {"sslmode": "prefer", "is_encrypted": False, "is_known": True}),
    ],
)
def test_verified_or_local_connection_is_ok(
    host: str, connection: dict[str, Any]
) -> None:
    assert check_tls(host, **connection).status is Status.OK
