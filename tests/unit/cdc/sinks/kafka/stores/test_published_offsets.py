"""Stored offsets never pass an event that the next run may have to read back."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cdc.errors import OperatorNeeded
from cdc.sinks.kafka.stores.published_offsets import PublishedOffsets, parse

TOPIC = "t"
PARTITIONS = 3


def at(lsn: int, epoch: int = 0) -> bytes:
    return b"%04X-%016X" % (epoch, lsn)


@given(
    st.lists(
        st.tuples(
            st.integers(0, PARTITIONS - 1),  # the event's partition
            st.booleans(),  # acknowledge everything sent
            st.booleans(),  # store the acknowledged position
        )
    )
)
def test_stored_offsets_never_skip_an_event_after_the_stored_position(
    steps: list[tuple[int, bool, bool]],
) -> None:
    """For any interleaving of sends, acknowledgements and writes."""
    offsets = PublishedOffsets()
    offsets.add(TOPIC, "id", [0] * PARTITIONS)
    log: list[list[int]] = [[] for _ in range(PARTITIONS)]
    sent, acknowledged = 0, 0
    for number, (partition, is_acknowledged, is_stored) in enumerate(steps, start=1):
        sent = number * 10
        offsets.sent = at(sent)
        log[partition].append(sent)
        if is_acknowledged:
            acknowledged = sent
            for one, events in enumerate(log):
                offsets.acknowledged(TOPIC, one, len(events))
        if is_stored:
            position = acknowledged + 1
            offsets.stored(at(position))
            begin = parse(offsets.document()).known(TOPIC, "id")
            skipped = [log[one][: begin[one]] for one in range(PARTITIONS)]
            assert all(lsn < position for lsn in itertools.chain(*skipped))


def test_stored_offsets_advance_only_once_the_position_passes_all_sent_events() -> None:
    """After partitions are added, a pending event may precede newer ones in the log."""
    offsets = PublishedOffsets()
    offsets.add(TOPIC, "id", [5])
    offsets.sent = at(1000)  # was read back

    offsets.acknowledged(TOPIC, 0, 8)
    for position in (100, 200, 1000):
        offsets.stored(at(position))
        assert offsets.known(TOPIC, "id") == [5]
    offsets.stored(at(1001))
    assert offsets.known(TOPIC, "id") == [8]


def test_recreated_topic_is_read_from_its_beginning() -> None:
    offsets = PublishedOffsets()
    offsets.add(TOPIC, "id", [5, 7])
    assert offsets.known(TOPIC, "another id") == [0, 0]


def test_unversioned_offsets_load_and_newer_ones_stop_the_relay() -> None:
    released = b'{"producer_ids":[7],"topics":{"t":["id",[5,6]]}}'
    assert parse(released).known("t", "id") == [5, 6]

    with pytest.raises(OperatorNeeded, match="version 2"):
        parse(b'{"version":2,"producers":[]}')


def test_producer_ids_are_kept_oldest_first() -> None:
    offsets = PublishedOffsets()

    assert not offsets.add_producer(1)
    assert offsets.add_producer(1)
    assert not offsets.add_producer(2)
    assert not offsets.add_producer(1)
    assert parse(offsets.document()).producer_ids == [2, 1]


def test_unparsable_offsets_count_as_empty() -> None:
    for document in (None, b"", b"[]", b"{}", b'{"topics":1,"producer_ids":[]}'):
        assert parse(document).topics == {}
        assert parse(document).producer_ids == []


def test_lower_lsn_in_a_new_epoch_does_not_hold_offsets_back() -> None:
    """`cdc adopt` has raised the epoch."""
    offsets = PublishedOffsets()
    offsets.add(TOPIC, "id", [5])
    offsets.sent = at(1000)  # was read back

    offsets.acknowledged(TOPIC, 0, 8)
    offsets.stored(at(7, epoch=1))

    assert offsets.known(TOPIC, "id") == [8]


def test_topic_ids_survive_storage():
    offsets = PublishedOffsets(topic_ids={"unfenced": "a", "recreated": "old"})
    for name in ("recreated", "deleted", "unchanged"):
        offsets.add(name, "new", [0])
    del offsets.topic_ids["deleted"]

    expected = {"unfenced": "a", "recreated": "old", "unchanged": "new"}
    assert parse(offsets.document()).topic_ids == expected


def test_topic_ids_are_read_from_a_record_written_by_release_0_2_0():
    document = b'{"version":1,"producer_ids":[7],"topics":{"t":["id",[3]]}}'

    assert parse(document).topic_ids == {"t": "id"}
