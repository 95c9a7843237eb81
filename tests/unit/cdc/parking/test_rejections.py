"""Rejections are remembered by event, and size limits by topic."""

from cdc.errors import RecordRefused, RecordTooLarge
from cdc.outbox import Event
from cdc.parking.order import Keys, ParkedHead
from cdc.parking.rejections import Rejections


def test_rejection_is_remembered_only_if_it_names_a_new_event():
    rejections, named = Rejections(), RecordRefused("no", event_position="id:1")

    assert not rejections.learn(RecordRefused("names no event"))
    assert [rejections.learn(named), rejections.learn(named)] == [True, False]
    assert rejections.reasons == {"id:1": "no"}


def test_size_limit_rules_out_equally_large_events_of_its_topic():
    rejections = Rejections()
    rejections.learn(RecordTooLarge("too large", topic="t", limit_bytes=3))
    event = Event("1", "t", None, b"abc", [], 0, None, 3)

    assert "3 bytes" in rejections.too_large(event)
    assert rejections.too_large(event._replace(value=b"ab")) is None
    assert rejections.too_large(event._replace(topic="u")) is None


def test_blocked_key_set_is_truthy_once_a_key_is_added():
    keys = Keys()
    assert not keys

    keys.add(ParkedHead("t", b"k", is_behind=False))
    assert keys
