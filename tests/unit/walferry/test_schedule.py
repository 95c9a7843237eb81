"""The time and name of a delayed event."""

from datetime import UTC, date, datetime, timedelta, timezone
from enum import Enum
from uuid import UUID

import pytest

from walferry import UsageError
from walferry.schedule import Schedule, event_name, schedule_of

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
HOUR = timedelta(hours=1)


def test_event_without_a_time_is_not_delayed():
    assert schedule_of("id") is None


@pytest.mark.parametrize("delay", [HOUR, timedelta(0), -HOUR])
def test_name_defaults_to_the_id(delay):
    assert schedule_of("id", delay=delay) == Schedule("id", delay)


def test_time_is_converted_to_utc():
    name, due = schedule_of("id", at=NOON.astimezone(timezone(HOUR)), name="n")

    assert (name, due.isoformat()) == ("n", NOON.isoformat())


@pytest.mark.parametrize(
    ("name", "text"),
    [(0, "0"), (UUID(int=1), str(UUID(int=1))), (Enum("Job", {"A": "a"}).A, "a")],
)
def test_ids_and_enums_are_names(name, text):
    assert event_name(name) == text


@pytest.mark.parametrize(
    "arguments",
    [
        {"name": "n"},
        {"at": NOON, "delay": timedelta(0)},
        {"at": NOON.replace(tzinfo=None)},
        {"at": date(2030, 1, 1)},
        {"at": HOUR},
        {"at": datetime.max.replace(tzinfo=timezone(-HOUR))},
        {"delay": 30},
        {"delay": timedelta.max},
        *(
            {"delay": HOUR, "name": name}
            for name in ("", "\0", "\udc00", "ü" * 501, [])
        ),
    ],
)
def test_invalid_arguments_are_refused(arguments):
    with pytest.raises(UsageError):
        schedule_of("id", **arguments)
