"""``since`` skips exactly the events that are known to be older."""

import pickle
from datetime import UTC, datetime, timedelta, timezone
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from sqlalchemy import create_engine

from cdc.outbox.times import time_text
from walferry import Inbox, Message, UsageError, hold
from walferry.inbox import ParkedMessage
from walferry.inbox.message import KafkaRecord, read
from walferry.inbox.processing.start import Start
from walferry.inbox.status import Totals

SINCE = "2027-01-31T12:00Z"
AT = datetime(2027, 1, 31, 12, tzinfo=UTC)
AT_MS = int(AT.timestamp()) * 1000
OLD, NEW = b"2027-01-31T11:59:59.999999Z", b"2027-01-31T12:00:00.000000Z"


def start(since=SINCE):
    return Start.parse(since, "fraud", Totals())


def event(name, committed, kind=b"OrderPlaced"):
    headers = ("id", name.encode()), ("type", kind), ("cdc.committed", committed)
    return Message(headers=headers)


@pytest.fixture
def database():
    engine = create_engine("sqlite://")
    with engine.connect() as connection:
        yield connection
    engine.dispose()


@pytest.mark.parametrize(
    "since",
    [SINCE, "2027-01-31 13:00:00+01", "2027-01-31T07:00-05:00", f" {SINCE}\n"],
)
def test_time_is_accepted_in_any_zone(since):
    assert start(since).at_s == AT.timestamp()


@pytest.mark.parametrize(
    "since",
    [
        *(AT, AT.date(), AT.timestamp(), "", "now", "1h", "2027-01-31"),
        *("2027-01-31T12:00", "2027-01-31T12:00:00.5Z", "2027-01-31T12:00:00,5Z"),
    ],
)
def test_time_from_a_clock_or_without_a_zone_is_refused(since):
    with pytest.raises(UsageError, match=SINCE):
        Inbox("fraud", since=since)


@given(
    later_us=st.integers(-(10**15), 10**15) | st.integers(-2, 2),
    minutes=st.integers(-720, 840),
    header=st.sampled_from(["cdc.committed", "cdc.created"]),
    record_ms=st.integers(-1, 2 * AT_MS),
)
def test_header_decides_to_the_microsecond(later_us, minutes, header, record_ms):
    since = AT.astimezone(timezone(timedelta(minutes=minutes))).isoformat()
    headers = ((header, time_text(AT_MS * 1000 + later_us)),)
    message = KafkaRecord(headers=headers, timestamp_ms=record_ms)

    assert start(since).skips(message) == (later_us < 0)


@pytest.mark.parametrize("text", [None, b"", b"\xff", b"2020-01-01T00:00:00"])
@pytest.mark.parametrize(
    ("record_ms", "is_skipped"), [(-1, False), (AT_MS - 1, True), (AT_MS, False)]
)
def test_only_an_old_kafka_record_dates_an_event_without_a_time(
    text, record_ms, is_skipped
):
    place = {"topic": "orders", "partition": 0, "offset": 1, "key": None, "value": None}
    headers = [("cdc.committed", text)]
    record = SimpleNamespace(**place, headers=headers, timestamp=record_ms)

    assert start().skips(read(record)) == is_skipped


def test_stored_event_is_retried_however_old_it_is():
    headers = event("old", OLD).headers
    stored = ParkedMessage(headers=headers, event_id="old", attempts=5, error="")

    assert not start().skips(stored)


def test_old_event_is_neither_handled_nor_held_nor_recorded(database):
    inbox, seen = pickle.loads(pickle.dumps(Inbox("fraud", since=SINCE))), []  # noqa: S301
    handlers = {"OrderPlaced": lambda _, one: seen.append(one.id), "*": hold}
    events = event("old", OLD), event("odd", OLD, b"Gone"), event("new", NEW)

    outcomes = inbox.process_many(database, events, handlers)

    assert (outcomes, seen) == (["skipped", "skipped", "applied"], ["new"])
    assert (inbox.status().skipped, inbox.status().applied) == (2, 1)
    assert inbox.outcome(database, "old") is None


def test_take_leaves_out_old_events_and_needs_more_than_an_id(database):
    inbox, new = Inbox("fraud", since=SINCE), event("new", NEW)
    database.begin()

    assert not inbox.take(database, event("old", OLD))
    assert inbox.take_all(database, [event("old", OLD)]) == []
    assert inbox.take_all(database, [event("old", OLD), new]) == [new]
    assert inbox.outcome(database, "old") is None
    with pytest.raises(UsageError, match="whole message"):
        inbox.take(database, "other")


def test_skipping_and_a_missing_time_are_each_logged_once(caplog):
    one = start()
    for message in [event("old", OLD), event("undated", None), event("new", NEW)] * 2:
        one.skips(message)

    assert [record.args[1] for record in caplog.records] == ["old", "undated"]


def test_fill_is_refused_while_events_are_still_skipped(database):
    inbox = Inbox("search", since="2999-01-01T00:00Z")
    with pytest.raises(UsageError, match="since="):
        inbox.fill(
            *(database, object(), print),
            aggregate_type="order",
            types=["OrderPlaced"],
            keys=[1],
            is_caught_up=True,
        )
