"""Events as stream entries, and task rows as kombu's messages."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kombu.utils.json import loads

from cdc.outbox import Event
from cdc.sinks.redis.entry import EntryId, next_count, record_of, xadd
from cdc.sinks.redis.task import Task

NULLABLE = st.none() | st.binary()
NAMES = st.text().filter(lambda name: not name.startswith("cdc.") and name != "id")


@pytest.mark.parametrize(
    ("size", "count", "expected"), [(10, 4, 16), (10, 800, 1000), (2 << 20, 800, 1)]
)
def test_pages_grow_gradually_and_shrink_for_large_entries(size, count, expected):
    entries = [(b"1-0", [b"a"]), (b"1-1", [b"x" * size])]
    assert next_count(entries, count) == expected


@given(NULLABLE, NULLABLE, st.lists(st.tuples(NAMES, NULLABLE)))
def test_entry_preserves_nulls_and_repeated_headers(key, value, headers):
    headers = [("id", b"e"), *headers]
    _, stream, _, *fields = xadd(Event("e", "orders", key, value, headers, 0, key, 0))

    stored = [one.encode() if isinstance(one, str) else one for one in fields]
    record = record_of(b"17-3", stored)

    assert (stream, *record[:5]) == ("orders", "e", key, value, headers, 17)


def test_entry_ids_sort_as_numbers_and_print_as_ids():
    ids = sorted(map(EntryId.parse, (b"10-0", b"9-10", b"9-2")))

    assert [f"{one}" for one in ids] == ["9-2", "9-10", "10-0"]


def task(payload=b'"hi"', **header):
    text = json.dumps({"exchange": "", "routing_key": "celery", **header}).encode()
    event = Event("e", "t", None, payload, [("amqp.message", text)], 0, None, 0)
    return Task(event, database=0, prefix="old:")


def keys(one, bindings=()):
    return [command[1] for command in one.commands(bindings)]


@pytest.mark.parametrize(
    ("priority", "suffix"),
    [(None, ""), (2, ""), (3, "\x06\x163"), (8, "\x06\x166"), (255, "\x06\x169")],
)
def test_task_priority_selects_the_redis_list(priority, suffix):
    one = task(properties={"priority": priority})

    assert keys(one) == [f"old:celery{suffix}"]
    assert (one.bindings_key, one.is_for_redis) == ("", False)


def test_exchange_routes_by_stored_and_declared_bindings():
    redis = {"prefix": "p:", "separator": "|", "bindings": [["a.b", "", "declared"]]}
    one = task(exchange="x", routing_key="a.b", redis=redis)
    stored = [b"a.b||direct", rb"a.*|^a\..*$|topic", b"c||no", b"a.b|(|no", b"broken"]

    assert one.bindings_key == "p:_kombu.binding.x"
    assert keys(one, stored) == ["p:declared", "p:direct", "p:topic"]


def test_monitoring_event_is_published_or_dropped():
    event = {"exchange": "celeryev", "mandatory": False}

    assert task(**event, redis={"channel": "c"}).commands(())[0][:2] == ["PUBLISH", "c"]
    assert keys(task(**event)) == []


def test_typed_headers_reach_the_worker_with_their_types():
    typed = [[["a"], "base64", "/w=="], [["b"], "decimal", [1, -15]]]
    typed += [[["c", 0], "timestamp", 0]]
    properties = {"headers": {"a": "", "b": 0, "c": [0]}}
    one = task(b'"aGk="', body="base64", properties=properties, typed_headers=typed)

    message = loads(one.commands(())[0][2])

    a, b, (c,) = message["headers"].values()
    assert (message["body"], a, str(b), c.year) == ("aGk=", b"\xff", "-1.5", 1970)


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        ({"routing_key": 1}, "amqp.message.routing_key"),
        ({"redis": {"priority_steps": []}}, "priority_steps"),
        ({"redis": {"database": 3}}, "database 3"),
        ({"redis": {"prefix": "walferry:"}}, "reserved"),
        ({"exchange": "everyone"}, "broadcast"),
        ({"typed_headers": [1]}, "typed_headers"),
        ({"payload": b"{}"}, "JSON string"),
        ({"payload": None}, "JSON string"),
        ({"body": "base64"}, "base64"),
    ],
)
def test_undeliverable_row_names_the_cause(row, cause):
    with pytest.raises(ValueError, match=cause):
        keys(task(**row))
