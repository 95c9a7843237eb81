"""Thresholds are parsed from text, and levels clear with hysteresis."""

import pytest

from slots.state import Level, Limits, Threshold
from slots.state.limits import parse_age_threshold
from walferry_base.units import GB

RISING = Threshold(100, 200)
FALLING = Threshold(100, 50, falls=True)


@pytest.mark.parametrize(
    ("value", "was", "level"),
    [
        (None, Level.CRITICAL, Level.OK),
        (99, Level.OK, Level.OK),
        (100, Level.OK, Level.WARNING),
        (91, Level.WARNING, Level.WARNING),
        (89, Level.WARNING, Level.OK),
        (200, Level.OK, Level.CRITICAL),
        (181, Level.CRITICAL, Level.CRITICAL),
        (181, Level.WARNING, Level.WARNING),
        (179, Level.CRITICAL, Level.WARNING),
        (50, Level.CRITICAL, Level.OK),
    ],
)
def test_level_clears_with_hysteresis(
    value: float | None, was: Level, level: Level
) -> None:
    assert RISING.level(value, was) is level


@pytest.mark.parametrize(
    ("value", "was", "level"),
    [
        (101, Level.OK, Level.OK),
        (100, Level.OK, Level.WARNING),
        (109, Level.WARNING, Level.WARNING),
        (111, Level.WARNING, Level.OK),
        (50, Level.OK, Level.CRITICAL),
        (54, Level.CRITICAL, Level.CRITICAL),
        (56, Level.CRITICAL, Level.WARNING),
    ],
)
def test_falling_threshold_triggers_on_low_values(
    value: float, was: Level, level: Level
) -> None:
    assert FALLING.level(value, was) is level


def test_disabled_threshold_is_never_reached() -> None:
    assert Threshold().level(10**12) is Level.OK


def test_parsed_thresholds_override_defaults() -> None:
    limits = Limits.of(
        {
            "lag": "2GB:10GB",
            "budget": "60%",
            "inactive": ":1h",
            "time_to_loss": "2h:30min",
            "xmin_age": "off",
            "disk": "50GB",
            "no_wal_limit": "off",
        }
    )

    assert limits.lag == Threshold(2 * GB, 10 * GB)
    assert limits.budget == Threshold(0.6)
    assert limits.inactive == Threshold(None, 3600)
    assert limits.time_to_loss == Threshold(7200, 1800, falls=True)
    assert limits.xmin_age == Threshold()
    assert limits.disk == 50 * GB
    assert limits.no_wal_limit is False
    assert limits.slot_count == Limits().slot_count


def test_disabled_time_to_loss_is_still_a_falling_threshold() -> None:
    assert Limits.of({"time_to_loss": "off"}).time_to_loss == Threshold(falls=True)
    assert Limits.of({"disk": "off"}).disk is None
    assert Limits.of({"disk": "0"}).disk is None
    assert Limits.of({"no_wal_limit": "on"}).no_wal_limit is True


@pytest.mark.parametrize(
    ("name", "text", "said"),
    [
        ("lags", "1GB", "did you mean lag"),
        ("zzzz", "1GB", "unknown threshold 'zzzz': retained, lag"),
        ("lag", "much", "lag: 'much' is not a size"),
        (
            "lag",
            "5GB:1GB",
            "lag: the warning threshold must be reached before the critical one",
        ),
        (
            "time_to_loss",
            "1h:6h",
            "time_to_loss: the warning threshold must be reached before",
        ),
        ("lag", ":", "lag: write WARNING:CRITICAL, or off"),
        ("disk", "all", "disk: 'all' is not a size"),
        ("no_wal_limit", "maybe", "no_wal_limit: 'maybe' is neither on nor off"),
    ],
)
def test_invalid_threshold_is_rejected_in_one_line(
    name: str, text: str, said: str
) -> None:
    with pytest.raises(ValueError, match=said) as caught:
        Limits.of({name: text})

    assert "\n" not in str(caught.value)


def test_levels_have_lower_case_names() -> None:
    assert [level.word for level in Level] == ["ok", "warning", "critical"]


@pytest.mark.parametrize(
    ("text", "levels"), [(" 5m:30m ", (300, 1800)), ("off", (None, None))]
)
def test_age_threshold_has_a_warning_and_a_critical_level(text, levels):
    threshold = parse_age_threshold(text)

    assert (threshold.warning, threshold.critical) == levels
