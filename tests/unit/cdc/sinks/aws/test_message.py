"""Any event becomes a message that follows AWS's rules, and that the inbox restores."""

import json
from operator import itemgetter

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cdc.outbox import Event
from cdc.sinks.aws.message import deduplication_id, displaced_headers, message_of
from cdc.sinks.sns.settings import SnsSettings
from tests.servers.aws import broken_rules, size_of
from walferry.inbox.message import read

OWN = [("id", b"1"), ("type", b"Placed")]
MANY = [(f"h{number}", b"v") for number in range(12)]
EVENT = Event("1", "orders", b"k", b"{}", [*OWN, ("cdc.position", b"p")], 0, None, 2)
VALUES = st.none() | st.binary() | st.text().map(str.encode) | st.just(b"plain")
NAMES = st.text() | st.sampled_from(["a", "aWs.a", "Amazon.", "a..b", ".a", "a" * 257])


@given(st.text(), VALUES, VALUES, st.lists(st.tuples(NAMES, VALUES)), st.booleans())
@example("t", b"k" * 129, None, MANY, True)  # noqa: FBT003
@example("t", b"a b", "\uffff".encode(), [("a", b""), ("a", b"1")], True)  # noqa: FBT003
@example("t", None, b'{"TopicArn": "a", "Message": "b"}', [], False)  # noqa: FBT003
def test_round_trip(topic, key, value, headers, is_fifo):
    topic = topic.replace("\0", "")
    event = EVENT._replace(topic=topic, key=key, value=value, headers=OWN + headers)

    body, parameters, size = message_of(event, "relay", is_fifo=is_fifo)

    entry = {"MessageBody": body, **parameters}
    assert list(broken_rules(entry)) == []
    assert size == size_of(entry)
    assert ("MessageDeduplicationId" in entry) == ("MessageGroupId" in entry) == is_fifo
    for attribute in entry["MessageAttributes"].values():  # as SNS filters require
        assert json.loads(f'"{attribute["StringValue"]}"') == attribute["StringValue"]
    got = read({"Body": body, "ReceiptHandle": "r", **parameters})
    assert (got.topic, got.key, got.value) == (topic, key, value)
    name = itemgetter(0)
    assert sorted(got.headers, key=name) == sorted(event.headers, key=name)


@pytest.mark.parametrize("value", [b"{}", None, b"\xff"])
def test_filterable_attributes_do_not_depend_on_the_payload(value):
    event = EVENT._replace(value=value, headers=OWN + MANY)

    parameters = message_of(event, "relay", is_fifo=True).parameters

    assert parameters["MessageAttributes"].keys() > {"cdc.topic", "type", "h0", "h4"}
    assert parameters["MessageGroupId"] == "k"


def test_only_a_resend_has_the_same_deduplication_id():
    resent = EVENT._replace(headers=[*EVENT.headers, ("cdc.committed", b"later")])
    others = [
        EVENT._replace(headers=[*OWN, ("cdc.replay", b"1")]),
        EVENT._replace(headers=[*OWN, ("cdc.replay", b"2")]),
        EVENT._replace(headers=[*OWN, ("cdc.position", b"q")]),
        EVENT._replace(topic="users"),
        EVENT._replace(key=b"other"),
        EVENT._replace(value=b"[]"),
    ]

    ids = {deduplication_id(event, "a") for event in (EVENT, *others)}

    assert len(ids) == 1 + len(others)
    assert deduplication_id(resent, "a") == deduplication_id(EVENT, "a")
    assert deduplication_id(EVENT, "b") not in ids


@pytest.mark.parametrize("key", [b"a b", b"k" * 129, "é".encode()])
def test_key_that_aws_does_not_allow_still_has_one_group(key):
    def group(**changes):
        message = message_of(EVENT._replace(**changes), "relay", is_fifo=True)
        return message.parameters["MessageGroupId"]

    assert group(key=key) == group(key=key, event_id="2") != group(key=key + b"2")


@pytest.mark.parametrize(
    ("count", "first", "displaced"),
    [(5, (), []), (6, (), ["h5"]), (6, ("h5",), ["h4"])],
)
def test_trace_headers_displace_none_of_the_application(count, first, displaced):
    traces = [(name, b"1") for name in ("baggage", "traceparent", "X-B3-TraceId")]
    event = EVENT._replace(headers=[*EVENT.headers, *traces, *MANY[:count]])

    message = message_of(event, "relay", is_fifo=False, first=first)

    assert displaced_headers(event, message) == displaced


@pytest.mark.parametrize("names", ["a,b,c,d,e,f", "aws.x", "cdc.xid"])
def test_setting_refuses_headers_that_cannot_be_attributes(names):
    with pytest.raises(ValueError, match="attributes"):
        SnsSettings(attributes=names)
