"""The Postgres versions under test, and which of them a test runs on."""

import pytest

MAJORS = ("14", "15", "16", "17", "18", "19")
OLDEST_AND_NEWEST = MAJORS[0], MAJORS[-1]


def with_oldest_and_newest(*usual: str) -> list:
    """Return parameters for these versions, and for two more in the matrix."""
    more = (pytest.param(one, marks=pytest.mark.matrix) for one in OLDEST_AND_NEWEST)
    return [*usual, *more]


def is_on_oldest_or_newest(item: pytest.Item) -> bool:
    """Return whether one of a test's parameters names either version.

    The parameter is the version as a string, or a tuple that begins with it.
    """
    values = item.callspec.params.values() if hasattr(item, "callspec") else ()
    named = (one[0] if isinstance(one, tuple) and one else one for one in values)
    return any(isinstance(one, str) and one in OLDEST_AND_NEWEST for one in named)
