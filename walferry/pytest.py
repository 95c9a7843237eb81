"""The pytest plugin, whose ``outbox`` fixture shows the events a test has emitted.

pytest loads it automatically when walferry is installed.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import Any

import pytest

from walferry.testing import (
    assert_cancelled,
    assert_emitted,
    assert_scheduled,
    emitted,
    make_due,
    scheduled,
)


class Outbox:
    """The outbox as one test's connection sees it.

    Attributes:
        events: :func:`walferry.testing.emitted`, bound to that connection.
        assert_emitted: :func:`walferry.testing.assert_emitted`, bound likewise. So are
            ``scheduled``, ``assert_scheduled``, ``assert_cancelled`` and ``make_due``.

    """

    def __init__(self, connection: Any) -> None:
        self.events = partial(emitted, connection)
        self.assert_emitted = partial(assert_emitted, connection)
        self.scheduled = partial(scheduled, connection)
        self.assert_scheduled = partial(assert_scheduled, connection)
        self.assert_cancelled = partial(assert_cancelled, connection)
        self.make_due = partial(make_due, connection)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Make the tests that use the outbox request ``db``, under pytest-django.

    It creates the test database only for tests that it recognizes during collection.
    A fixture that asked for ``db`` later would get the development database.
    """
    plugin, django = map(sys.modules.get, ("pytest_django.plugin", "django.conf"))
    if not (plugin and item.config.pluginmanager.is_registered(plugin)):
        return
    if not (django and django.settings.configured):
        return
    fixtures = getattr(item, "fixturenames", [])
    if "outbox_connection" in fixtures and "db" not in fixtures:
        fixtures.append("db")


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
