"""The fixture ``outbox``: what a test's own transaction has emitted.

pytest finds it by itself where walferry is installed.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

from walferry.testing import assert_emitted, emitted


class Outbox:
    """The outbox of one test.

    Attributes:
        events: returns all, see :func:`walferry.testing.emitted`.
        assert_emitted: returns one, see :func:`walferry.testing.assert_emitted`.

    """

    def __init__(self, connection: Any) -> None:
        self.events = partial(emitted, connection)
        self.assert_emitted = partial(assert_emitted, connection)


@pytest.fixture
def outbox_connection(request: pytest.FixtureRequest) -> Any:
    """Return the connection that the test works on: Django's default one.

    A project without Django has a fixture of this name, which returns its own.
    """
    try:
        request.getfixturevalue("db")  # of pytest-django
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
    """Return what the test's own transaction has emitted."""
    return Outbox(outbox_connection)
