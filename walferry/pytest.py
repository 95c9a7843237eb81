"""The pytest plugin, whose ``outbox`` fixture shows the events a test has emitted.

pytest loads it automatically when walferry is installed.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from walferry.testing import assert_emitted, emitted


class Outbox:
    """The outbox as one test's connection sees it.

    Attributes:
        events: :func:`walferry.testing.emitted`, bound to that connection.
        assert_emitted: :func:`walferry.testing.assert_emitted`, bound likewise.

    """

    def __init__(self, connection: Any) -> None:
        self.events = partial(emitted, connection)
        self.assert_emitted = partial(assert_emitted, connection)


@pytest.fixture
def outbox_connection(request: pytest.FixtureRequest) -> Any:
    """Return the test's connection, by default Django's.

    A project without Django overrides this fixture.
    """
    try:
        request.getfixturevalue("db")  # from pytest-django
    except pytest.FixtureLookupError:
        pytest.fail(
            "the outbox fixture needs a fixture named outbox_connection that returns"
            " the test's connection or session: define it in conftest.py",
            pytrace=False,
        )
    from django.db import connection

    return connection


@pytest.fixture
def outbox(outbox_connection: Any) -> Outbox:
    """Return the outbox as the test's transaction sees it."""
    return Outbox(outbox_connection)
