"""The parts in which two records of one event differ."""

import pytest

from cdc.audit.shadow.differences import differences, shape_of

RECORD = {
    "topic": "orders",
    "key": b"1",
    "value": b"{}",
    "headers": [("id", b"7"), ("type", b"Paid")],
}


def compared(ours, theirs, partitions=(0, 0)):
    shapes = [
        shape_of(**RECORD | changes)._replace(partition=partition)
        for changes, partition in zip((ours, theirs), partitions, strict=True)
    ]
    return list(differences(*shapes))


@pytest.mark.parametrize(
    ("theirs", "parts"),
    [
        ({"headers": [("type", b"Paid"), ("__debezium.x", b""), ("id", b"7")]}, []),
        ({"topic": "order"}, [("topic", None)]),
        ({"key": b'"1"'}, [("key", None)]),
        ({"value": None}, [("value", None)]),
        ({"headers": [("id", b"7")]}, [("header", "type")]),
        ({"headers": [*RECORD["headers"], ("id", b"7")]}, [("header", "id")]),
        ({"headers": [*RECORD["headers"], ("x", b"")], "ignored": ["x"]}, []),
    ],
)
def test_only_the_changed_part_is_named(theirs, parts):
    assert [(one.part, one.header) for one in compared({}, theirs)] == parts


def test_partition_is_named_unless_another_part_explains_it():
    assert [one.part for one in compared({}, {}, (0, 1))] == ["partition"]
    assert [one.part for one in compared({}, {"key": b"2"}, (0, 1))] == ["key"]
    assert compared({"key": None}, {"key": None}, (None, 1)) == []


def test_null_and_empty_values_differ():
    (found,) = compared({"value": None}, {"value": b""})

    assert found.walferry != found.found


@pytest.mark.parametrize("common", [0, 100, 100_000])
def test_long_values_differ_visibly_in_a_short_excerpt(common):
    ours, theirs = ({"value": b"x" * common + one * 500} for one in (b"a", b"b"))

    (found,) = compared(ours, theirs)

    assert found.walferry != found.found
    assert len(found.walferry + found.found) < 150
