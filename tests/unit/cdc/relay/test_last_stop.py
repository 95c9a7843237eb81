"""The record of why a relay stopped."""

import json
import os

import pytest

from cdc.errors import MappingError, RecordRefused
from cdc.position import parse
from cdc.relay.last_stop import stop_of, summarized
from tests.unit.cdc.relay.parts import stored_position


@pytest.mark.parametrize("text", ["too large", "rejected (413) by the receiver (eu)"])
def test_cause_is_the_error_without_the_process(text):
    stop = stop_of(RecordRefused(text), term=1)

    assert str(os.getpid()) in stop.reason
    assert stop.cause == summarized(stop).cause == text


def test_stored_stop_knows_its_event_whatever_the_remedy_says():
    stop = stop_of(RecordRefused("no", hint="not 0-2", event_position="0-1"), term=1)

    stored = parse(stored_position(5, last_stop=stop).document()).last_stop

    assert stored == stop
    assert stored.is_at("0-1")
    assert not stored.is_at("0-2")


def test_stored_stop_knows_its_row_whatever_the_reason_says():
    error = MappingError("event 8 of b: no", event_id="7")
    error.event_table = "a"

    stop = parse(stored_position(5, last_stop=stop_of(error, 1)).document()).last_stop

    assert stop.is_at_row("a", "7")
    assert not stop.is_at_row("b", "7")
    assert not stop.is_at_row("b", "8")
    assert not summarized(stop).is_at_row("a", "")


@pytest.mark.parametrize(
    "error", [MappingError("event 71 of a: no"), RecordRefused("event 71 is too large")]
)
def test_stop_of_an_earlier_release_still_names_its_row(error):
    members = json.loads(stored_position(5, last_stop=stop_of(error, 1)).document())
    del members["last_stop_details"]

    stop = parse(json.dumps(members).encode()).last_stop

    assert stop.is_at_row("a", "71")
    assert not stop.is_at_row("a", "7")


def test_stop_of_an_earlier_release_still_names_its_position():
    at = "0000-00000000016B3748-00000002"
    stop = stop_of(RecordRefused("no (413)", hint=f"cdc parked park {at}"), term=1)
    members = json.loads(stored_position(5, last_stop=stop).document())
    assert len(members["last_stop"]) == 6
    del members["last_stop_details"]

    earlier = parse(json.dumps(members).encode()).last_stop

    assert earlier.cause == summarized(earlier).reason == stop.reason
    assert earlier.is_at(at)
    assert not earlier.is_at(at[:-1] + "3")
