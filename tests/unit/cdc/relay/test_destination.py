import math

import pytest

from cdc.relay.destination import (
    HANDOVER_S,
    Destination,
    LeadersPosition,
    standby_limit_s,
)

LEADERS = Destination.of("host a", "orders")
OTHER_ADDRESS = Destination.of("host b", "orders")
OTHER_ROUTE = Destination.of("host a", "billing")


@pytest.mark.parametrize(
    ("ours", "position", "limit_s"),
    [
        *((LEADERS, position, None) for position in LeadersPosition),
        *((OTHER_ROUTE, position, HANDOVER_S) for position in LeadersPosition),
        (OTHER_ADDRESS, LeadersPosition.NOWHERE, HANDOVER_S),
        (OTHER_ADDRESS, LeadersPosition.IN_DATABASE, math.inf),
        (OTHER_ADDRESS, LeadersPosition.IN_SINK, None),
    ],
)
def test_default_standby_time_limit_depends_on_destination_and_position(
    ours, position, limit_s
):
    assert standby_limit_s(ours, LEADERS, position, None) == limit_s


@pytest.mark.parametrize(("setting", "limit_s"), [(7, 7), (0, math.inf)])
@pytest.mark.parametrize(
    "position", [LeadersPosition.NOWHERE, LeadersPosition.IN_DATABASE]
)
def test_standby_time_limit_applies_only_if_the_leader_publishes_somewhere_else(
    setting, limit_s, position
):
    """``CDC_HANDOVER_S`` sets how long a relay may stand by; 0 means no limit."""
    assert standby_limit_s(OTHER_ADDRESS, LEADERS, position, setting) == limit_s
    assert standby_limit_s(LEADERS, LEADERS, position, setting) is None
