"""The benchmark of many relays counts all their connections, as the manual does."""

import pytest

from bench.fleet import HEAD, measure

pytestmark = [pytest.mark.postgres, pytest.mark.slow]


@pytest.mark.parametrize("source", ["slot", "polling"])
def test_idle_leader_holds_five_connections(source):
    row = dict(zip(HEAD, measure(source, 1, 0.1), strict=True))

    assert row["connections"] == "5"
