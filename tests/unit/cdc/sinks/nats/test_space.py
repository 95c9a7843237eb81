"""When the NATS sink considers its stream nearly full, or full."""

import shlex

import pytest

from cdc.errors import SinkUnavailable
from cdc.sinks.nats.config import CEILING, new_config
from cdc.sinks.nats.space import how_to_raise, nearest_limit, require_space
from slots.state import Kind

GB = 1 << 30
PLAIN = new_config("outbox", ["shop.>"], 1)
WITH_CEILING = {**PLAIN, "metadata": {CEILING: "1000"}}


def state(size=0, messages=0):
    return {"bytes": size, "messages": messages}


@pytest.mark.parametrize(
    ("config", "held", "expected"),
    [
        (PLAIN, state(GB, GB), None),
        ({**PLAIN, "metadata": {CEILING: "unknown"}}, state(GB), None),
        ({**PLAIN, "metadata": {CEILING: "1GB"}}, state(GB), ("ceiling", True)),
        (WITH_CEILING, state(899), None),
        (WITH_CEILING, state(900), ("ceiling", False)),
        (WITH_CEILING, state(999), ("ceiling", False)),
        (WITH_CEILING, state(1000), ("ceiling", True)),
        (WITH_CEILING | {"discard": "old"}, state(1000), ("ceiling", True)),
        (WITH_CEILING | {"max_bytes": 2000}, state(1000), None),
        (WITH_CEILING | {"max_bytes": 2000}, state(1800), ("max_bytes", False)),
        (WITH_CEILING | {"max_bytes": 2000}, state(1990), ("max_bytes", True)),
        ({**PLAIN, "max_bytes": 1000 * GB}, state(999 * GB), ("max_bytes", False)),
        ({**PLAIN, "max_bytes": 2000, "discard": "old"}, state(2000), None),
        (WITH_CEILING | {"max_msgs": 100}, state(950, 90), ("ceiling", False)),
        (WITH_CEILING | {"max_msgs": 100}, state(950, 100), ("max_msgs", True)),
    ],
)
def test_nearest_limit_at_which_delivery_stops(config, held, expected):
    usage = nearest_limit(config, held)

    assert (usage and (usage.name, usage.is_full)) == expected


def test_alarm_names_the_option_for_its_limit():
    alarm = nearest_limit({**PLAIN, "max_msgs": 100}, state(1, 90)).alarm

    assert alarm.kind is Kind.STREAM_FULL
    assert "--max-msgs" in alarm.remedy


def test_relay_enforces_only_the_ceiling():
    require_space(WITH_CEILING, state(999))
    require_space(WITH_CEILING | {"max_bytes": 1000}, state(1000))
    with pytest.raises(SinkUnavailable, match="full"):
        require_space(WITH_CEILING, state(1000))


def test_ceiling_that_is_no_size_stops_delivery():
    with pytest.raises(SinkUnavailable, match="LIMIT"):
        require_space({**PLAIN, "metadata": {CEILING: "LIMIT"}}, state())


def test_streams_name_stays_one_word_of_the_command():
    assert shlex.split(how_to_raise("a;$b'").rpartition(": ")[2])[3] == "a;$b'"
