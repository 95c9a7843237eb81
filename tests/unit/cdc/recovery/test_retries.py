"""A command starts over after a transient error, but not forever."""

import time

import pytest

from cdc.errors import OperatorNeeded, SinkDenied, SinkUnavailable, SinkUncertain
from cdc.recovery.progress import Progress
from cdc.recovery.retries import (
    DELIVERY_LIMIT_S,
    MAX_PASSES,
    DeliveryStalled,
    with_restarts,
)
from cdc.relay.reconnect_backoff import RetryPolicy
from walferry_base.errors import ServerUnavailable, SlotBusy

pytestmark = pytest.mark.usefixtures("virtual_time")


async def always_failing(error, *, passes=0, startup_s=0):
    """Count and time the attempts, of which the first ``passes`` read rows."""
    attempts, began_at = 0, time.monotonic()

    async def attempt(report):
        nonlocal attempts
        attempts += 1
        report(Progress(rows=int(attempts <= passes)))
        raise error("failed")

    with pytest.raises(error):
        await with_restarts(attempt, lambda _: None, RetryPolicy(), startup_s=startup_s)
    return attempts, time.monotonic() - began_at


@pytest.mark.parametrize(
    "error", [OperatorNeeded, SinkDenied, DeliveryStalled, SlotBusy]
)
async def test_lasting_error_is_raised_at_once(error):
    attempts, _ = await always_failing(error, passes=1)

    assert attempts == 1


async def test_rows_are_not_published_again_and_again():
    attempts, _ = await always_failing(ServerUnavailable, passes=100)

    assert attempts == MAX_PASSES


@pytest.mark.parametrize(
    ("error", "options", "limit_s"),
    [
        (SinkUnavailable, {}, 0),
        (SinkUnavailable, {"startup_s": 60}, 60),
        (SinkUncertain, {}, DELIVERY_LIMIT_S),
        (ServerUnavailable, {"passes": 1}, DELIVERY_LIMIT_S),
    ],
)
async def test_server_that_has_answered_is_waited_for_longer(error, options, limit_s):
    _, waited_s = await always_failing(error, **options)

    assert limit_s <= waited_s < limit_s + 11
