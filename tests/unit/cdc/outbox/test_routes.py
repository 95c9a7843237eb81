"""An event's route comes from its first ``type`` header and its topic."""

import pytest

from cdc.outbox import Event
from cdc.outbox.routes import Route, route_of


@pytest.mark.parametrize(
    ("headers", "name"),
    [
        ([("id", b"1"), ("type", "Geändert".encode()), ("type", b"x")], "Geändert"),
        ([("type", None)], ""),
        ([], ""),
    ],
)
def test_route_of_an_event(headers, name):
    event = Event("1", "orders", None, None, headers, 0, None, 0)

    assert route_of(event) == Route(name, "orders")
