"""A parked event is stored whole, and restored unchanged for a retry."""

from dataclasses import replace

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cdc.errors import MappingError
from cdc.outbox import Columns, Event, EventMapping, Template, mark_last
from cdc.parking.entry import parked_entry
from cdc.parking.log import (
    ParkedLog,
    RejectedEvent,
    document_of,
    event_in,
    moved_document,
    reject,
)
from cdc.parking.order import ParkedHead, RetrySchedule
from cdc.parking.policy import Refusals
from cdc.wal.changes import UNCHANGED, Value
from tests.unit.cdc.outbox.rows import BEGUN, OUTBOX, PLAIN, columns, make

NOW_MS = 1_800_000_000_000
POSITION = "0000-0000000000000ABC-00000000"
BYTES = st.binary(max_size=20)


def row_refused(**values: Value) -> RejectedEvent:
    return refused_by(PLAIN, **values)


def refused_by(mapping: EventMapping, **values: Value) -> RejectedEvent:
    """Return the placeholder event for a row that cannot be mapped."""
    relation, row = columns(**values)
    mapper = mapping.bind(relation, OUTBOX)
    headers = mapper.transaction_headers(BEGUN)
    with pytest.raises(MappingError) as error:
        mapper.event(row, headers, 0)
    return Refusals("park").refuse_row(mapper, row, headers, 0, error.value)


@given(key=BYTES | st.none(), value=BYTES | st.none(), header=BYTES | st.none())
def test_parked_event_round_trips(
    key: bytes | None, value: bytes | None, header: bytes | None
) -> None:
    """Except for its timestamp: with the old one, retention might delete it at once."""
    event = make(PLAIN)._replace(key=key, value=value)
    event.headers.insert(1, ("h", header))

    found = event_in(document_of(reject(event, "no")), PLAIN, now_ms=NOW_MS)

    size_bytes = found.size_bytes
    assert found == event._replace(timestamp_ms=NOW_MS, size_bytes=size_bytes)
    assert size_bytes >= len(key or b"") + len(value or b"")


@pytest.mark.parametrize(("epoch", "has_xid"), [(0, True), (1, False)])
def test_moved_event_keeps_its_contents_and_drops_its_xid_in_a_new_epoch(
    epoch, has_xid
):
    event = make(PLAIN)._replace(value=b"\xff")
    position = f"{epoch:04X}-00000000000000FF-00000001"

    document = moved_document(document_of(reject(event, "no")), position, b"run")

    found = event_in(document, PLAIN, now_ms=NOW_MS)
    expected = dict(event.headers) | {
        "cdc.position": position.encode(),
        "cdc.replay": b"run",
    }
    if not has_xid:
        del expected["cdc.xid"]
    assert sorted(found.headers) == sorted(expected.items())
    assert (found.event_id, found.value) == (event.event_id, event.value)
    assert parked_entry(orjson.loads(document)).is_from(epoch) == has_xid


def test_parked_row_is_mapped_with_the_current_settings() -> None:
    """It keeps its position, its transaction and its ordinal."""
    values: dict[str, Value] = {
        "id": b"1",
        "aggregatetype": b"a b",
        "aggregateid": b"k",
        "type": b"t",
    }
    refused = row_refused(**values, payload__bytea=b"\\xff00")
    mark_last(refused)
    document = document_of(refused)
    with pytest.raises(MappingError, match="not legal"):
        event_in(document, PLAIN, now_ms=NOW_MS)

    event = event_in(
        document, replace(PLAIN, topic=Template.parse("orders")), now_ms=NOW_MS
    )

    assert (event.topic, event.key, event.value) == ("orders", b"k", b"\xff\x00")
    assert dict(event.headers)["cdc.position"] == POSITION.encode()
    assert [name for name, _ in event.headers][-2:] == ["cdc.last", "cdc.committed"]


def test_parked_row_keeps_every_column_and_the_reason() -> None:
    refused = row_refused(
        id=None,
        aggregatetype=b"a",
        aggregateid=b"k",
        type=b"t",
        payload=b"\xff",
        n=b"1",
    )

    members = orjson.loads(document_of(refused))

    assert (members["id"], members["key"], members["topic"]) == (None, "k", None)
    assert members["position"] == POSITION
    assert "its id is NULL" in members["reason"]
    assert members["table"] == ["public", "outbox"]
    assert members["row"] == [
        ["id", "text", None],
        ["aggregatetype", "text", "a"],
        ["aggregateid", "text", "k"],
        ["type", "text", "t"],
        ["payload", "text", {"base64": "/w=="}],
        ["n", "text", "1"],
    ]


def test_value_missing_from_the_wal_stays_missing() -> None:
    values: dict[str, Value] = {
        "id": b"1",
        "aggregatetype": b"a",
        "aggregateid": b"k",
        "type": b"t",
    }
    refused = row_refused(**values, payload=UNCHANGED)

    with pytest.raises(MappingError, match="is missing one of its values"):
        event_in(document_of(refused), PLAIN, now_ms=NOW_MS)


def test_unmappable_row_is_parked_with_its_decoded_key_or_else_the_raw_key() -> None:
    values: dict[str, Value] = {
        "id": None,
        "aggregatetype": b"a",
        "type": b"t",
        "payload": b"",
    }

    assert row_refused(**values, aggregateid__bytea=b"\\xff").key == b"\xff"
    assert row_refused(**values, aggregateid__bytea=b"\\xZ").key == b"\\xZ"


def test_without_a_key_column_there_is_no_key() -> None:
    mapping = replace(PLAIN, columns=Columns(key=()))
    values = {"aggregatetype": b"a", "type": b"t", "payload": b""}

    assert refused_by(mapping, id=None, **values).key is None


def event_at(position: str) -> Event:
    event = make(PLAIN)
    event.headers[-3] = ("cdc.position", position.encode())
    return event


def test_log_tracks_parked_events_and_requests() -> None:
    """The latest document for a key wins; other relays' documents are ignored."""
    log = ParkedLog("shop#1")
    documents = {
        at: document_of(reject(event_at(at), "no", is_behind=at > "a")) for at in "abc"
    }
    for at, document in documents.items():
        log.take(log.key_of(at), document)
        log.take(f"shop#{at}", document)
    asked, answered = (log.key_of(f"?{number}") for number in "12")

    log.take(log.key_of("b"), None)
    log.take(log.key_of("b"), None)
    log.take(asked, b'{"ask": "retry"}')
    log.take(answered, b'{"ask": "retry"}')
    log.take(answered, b'{"ask": "retry", "answer": []}')

    topic = "outbox.event.order"
    assert log.events == {
        "a": ParkedHead(topic, b"k", is_behind=False),
        "c": ParkedHead(topic, b"k", is_behind=True),
    }
    assert (list(log.requests), list(log.answers)) == (["?1"], ["?2"])
    log.take(asked, None)
    log.take(answered, None)
    assert (log.requests, log.answers) == ({}, {})


def heads(events: dict[str, str]) -> dict[str, ParkedHead]:
    """Return parked events from topic and key; + marks one that is only blocked."""
    return {
        position: ParkedHead(
            text[0] if text[0] != "?" else None,
            text[1].encode() if text[1] != "?" else None,
            is_behind=text.endswith("+"),
        )
        for position, text in events.items()
    }


def due(
    asked: list[str], events: dict[str, str], *left: str, parks_key: bool = True
) -> str:
    log = ParkedLog("shop", events=heads(events))
    log.requests = {
        "?1": {"ask": "retry", "events": asked},
        "?2": {"ask": "discard", "all": True},
    }
    return "".join(log.due(left, parks_key=parks_key))


def test_retry_request_includes_all_parked_events_of_the_key() -> None:
    parked = {"a": "tk", "b": "tk+", "c": "tx", "d": "uk", "e": "tk"}

    assert due(["a"], parked) == "abe"
    assert due(["b"], parked) == "abe"
    assert due(["c", "gone"], parked) == "c"
    assert due([], {"a": "tk", "b": "tk+"}) == ""


def test_event_with_an_unknown_topic_is_retried_in_key_order_with_all_topics() -> None:
    parked = {"a": "?k", "b": "tk+", "c": "uk+", "d": "tx"}

    assert due(["a"], parked) == "abc"
    assert due(["c"], parked) == "abc"


def test_event_that_stays_parked_blocks_its_successors() -> None:
    parked = {"a": "tk", "b": "tk+", "c": "tk", "d": "tk+"}

    assert due(["a"], parked, "a") == ""
    assert due(["a"], parked, "c") == "ab"


def test_unblocked_event_is_retried_without_a_request() -> None:
    assert due([], {"b": "tk+", "c": "tk", "d": "tk+", "e": "u?"}) == "b"


def test_unordered_events_are_retried_independently() -> None:
    assert due(["b"], {"a": "tk", "b": "tk", "c": "tk"}, parks_key=False) == "b"


def test_retry_follows_key_order_and_not_log_order() -> None:
    """Other keys, and events without a key, do not wait."""
    log = ("3", b"k"), ("1", b"k"), ("4", None), ("2", b"k"), ("5", b"x")
    due = {name: ParkedHead("t", key, is_behind=False) for name, key in log}
    read = []
    while due:
        turns = RetrySchedule(due)
        read.append([name for name, _ in (*log, ("6", b"k")) if turns.take(name)])
        due = turns.late

    assert read == [["1", "4", "2", "5"], ["3"]]


def test_all_events_can_be_requested() -> None:
    log = ParkedLog("shop", events=heads({"a": "tk", "b": "t?"}))
    log.requests = {"?1": {"ask": "retry", "all": True}}

    assert log.wanted("retry") == {"?1": {"a", "b"}}
    assert list(log.due()) == ["a", "b"]


@pytest.mark.parametrize(
    "document",
    [
        *(b"\xff", b"1", b"[]", b"{}", b'{"key": {}}'),
        *(b'{"ask": "park", "events": 1}', b'{"ask": "park", "events": [[]]}'),
    ],
)
@pytest.mark.parametrize("name", [POSITION, "?1", "!", "x"])
def test_unrelated_records_in_the_parking_store_are_ignored(
    name: str, document: bytes
) -> None:
    """Anyone may write to a topic, and that must not prevent a start."""
    if (name, document) == ("!", b"1"):
        return
    log = ParkedLog("shop")

    log.take(log.key_of(name), document)

    assert (log.events, log.requests, log.answers) == ({}, {}, {})
    assert log.began_ms is None


def test_request_that_asks_for_nothing_is_ignored() -> None:
    log = ParkedLog("shop")

    log.take(log.key_of("?1"), b'{"ask": ""}')

    assert (log.requests, log.answers) == ({}, {})
