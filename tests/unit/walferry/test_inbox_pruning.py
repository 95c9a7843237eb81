"""Parsing of the duration that ``--keep`` accepts."""

from datetime import timedelta

import pytest

from walferry import UsageError
from walferry.inbox.operating.pruning import duration


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("12h", timedelta(hours=12)),
        ("30d", timedelta(days=30)),
        ("8w", timedelta(weeks=8)),
    ],
)
def test_duration_is_parsed(text: str, meant: timedelta) -> None:
    assert duration(text) == meant


@pytest.mark.parametrize("text", ["", "30", "d", "-1d", "1.5d", "30 d", "30m"])
def test_invalid_duration_is_rejected(text: str) -> None:
    with pytest.raises(UsageError, match="write 12h, 30d or 8w"):
        duration(text)


@pytest.mark.parametrize("text", ["3m", "3M"])
def test_unit_that_may_mean_months_is_rejected_with_the_reason(text: str) -> None:
    with pytest.raises(UsageError, match="months or minutes"):
        duration(text)
