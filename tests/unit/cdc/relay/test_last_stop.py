"""The record of why a relay stopped."""

import os

import pytest

from cdc.errors import RecordRefused
from cdc.relay.last_stop import stop_of, summarized


@pytest.mark.parametrize("text", ["too large", "rejected (413) by the receiver (eu)"])
def test_cause_is_the_error_without_the_process(text):
    stop = stop_of(RecordRefused(text), term=1)

    assert str(os.getpid()) in stop.reason
    assert stop.cause == summarized(stop).cause == text
