"""``--since`` and ``--until`` as people type them."""

import pytest

from cdc.errors import SettingsError
from cdc.table.snapshot.bounds import parse_range, parse_since

NOON = parse_since("2026-01-31T12:00Z")


@pytest.mark.parametrize(
    "text",
    [
        str(NOON),
        "2026-01-31 12:00:00 UTC",
        "2026-01-31t12:00z",
        "2026-01-31 13:00:00 +0100",
        "2026-01-31 12:00:00+00",
    ],
)
def test_printed_times_are_accepted(text):
    bounds = parse_range(text, text)
    assert (bounds.since, bounds.until, bounds.has_times) == (NOON, NOON, True)


def test_ids_are_not_times():
    assert not parse_range("17", None).has_times


@pytest.mark.parametrize(
    ("since", "until", "cause"),
    [
        ("2026-01-31", "2026-01-31", "empty"),
        ("2026-01-31T12:00", "2026-01-31", "start of that day"),
        ("2026-02-01", "2026-01-31", "reversed"),
        (None, "0/16", "a time or an id"),
    ],
)
def test_impossible_range_names_its_cause(since, until, cause):
    with pytest.raises(SettingsError, match=cause):
        parse_range(since, until)
