import math

import pytest

from cdc.relay.destination import HANDOVER_S, Destination, Stored, standby_limit_s

LEADERS = Destination.of("kafka a", "orders")
OTHER_SINK = Destination.of("kafka b", "orders")
OTHER_TOPICS = Destination.of("kafka a", "billing")


@pytest.mark.parametrize(
    ("ours", "stored", "limit_s"),
    [
        *((LEADERS, stored, None) for stored in Stored),
        *((OTHER_TOPICS, stored, HANDOVER_S) for stored in Stored),
        (OTHER_SINK, Stored.NOTHING, 0),
        (OTHER_SINK, Stored.POSITION, HANDOVER_S),
        (OTHER_SINK, Stored.POSITION_IN_SINK, None),
    ],
)
def test_default_standby_limit(ours, stored, limit_s):
    assert standby_limit_s(ours, LEADERS, stored, None) == limit_s


@pytest.mark.parametrize(("setting", "limit_s"), [(7, 7), (0, math.inf)])
def test_setting_applies_only_to_another_destination(setting, limit_s):
    assert standby_limit_s(OTHER_SINK, LEADERS, Stored.NOTHING, setting) == limit_s
    assert standby_limit_s(LEADERS, LEADERS, Stored.NOTHING, setting) is None
