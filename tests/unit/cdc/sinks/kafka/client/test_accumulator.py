import itertools
from collections import defaultdict, deque

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cdc.outbox import Event
from cdc.sinks.kafka.client.accumulator import KNOWN_S, QUEUE_BYTES, Accumulator
from cdc.sinks.kafka.client.batches import RecordBatch

NOW_MS = 1_800_000_000_000
HOUR_MS = 3_600_000
MIB = 1 << 20


class NumberedBatch(RecordBatch):
    sequence = None


def accumulator(request_bytes=MIB):
    sequences = defaultdict(itertools.count)

    def close(batch):
        batch.sequence = next(sequences[batch.place])
        batch.close(1, 0, batch.sequence)

    return Accumulator(request_bytes, close)


def add(subject, partition=0, *, size=1, ms=NOW_MS):
    batch = NumberedBatch("t", partition, limit_bytes=MIB)
    batch.begin(Event("id", "t", None, bytes(size), [], ms, None, size), ms)
    batch.age_limit_ms = HOUR_MS
    subject.add(batch)
    subject.open["t"][partition] = batch
    return batch


def requests(subject, leader=1, now=0.0):
    """Return all requests that may be sent."""
    found = []
    while more := subject.next_requests(lambda _: leader, now=now, now_ms=NOW_MS):
        found.append(more[leader])
    return found


def known(*, enforces_order=True, **first):
    """Return an accumulator whose first batch for partition 0 is acknowledged."""
    subject = accumulator()
    place = add(subject, **first).place
    requests(subject)
    subject.acknowledge(place, enforces_order=enforces_order)
    return subject


@pytest.mark.parametrize(
    ("before", "sending", "in_flight"),
    [
        ({}, {}, 5),
        (None, {}, 1),
        ({}, {"leader": 2}, 1),
        ({}, {"now": KNOWN_S}, 1),
        ({"ms": NOW_MS - HOUR_MS}, {}, 1),
        ({"enforces_order": False}, {}, 1),
        ({}, {"leader": None}, 0),
    ],
)
def test_batches_are_pipelined_only_to_a_leader_that_knows_the_producer(
    before, sending, in_flight
):
    subject = accumulator() if before is None else known(**before)
    for _ in range(9):
        add(subject)

    assert len(requests(subject, **sending)) == in_flight


def test_nothing_follows_a_batch_whose_timestamp_may_expire_the_producer():
    subject = known()
    for ms in (NOW_MS, 0, NOW_MS):
        add(subject, ms=ms)

    assert len(requests(subject)) == 2


def test_new_leader_gets_nothing_until_the_old_one_has_responded():
    subject = known()
    add(subject)
    requests(subject)
    add(subject)

    assert requests(subject, leader=2) == []


def test_batch_takes_records_until_it_is_sent_or_dropped():
    subject = accumulator()
    _, waiting, _ = add(subject), add(subject), add(subject, 1)

    requests(subject)

    assert subject.open["t"] == {0: waiting}
    assert subject.clear() == [waiting]
    assert subject.open["t"] == {}
    assert not subject.waiting


def test_full_batches_fill_a_request_and_partitions_take_turns():
    subject = known()
    size = subject.batch_limit("t", MIB // 4) - 72
    for partition in (0, 0, 1, 2, 3, 4, 5):
        add(subject, partition, size=size)

    found = [[place.partition for place in request] for request in requests(subject)]

    assert found == [[0, 1, 2, 3], [4, 5, 0]]


def test_small_request_limit_neither_shrinks_nor_blocks_batches():
    subject = accumulator(1000)
    add(subject, 0), add(subject, 1)

    assert subject.batch_limit("t", 1000) == 1000
    assert len(requests(subject)) == 2


def test_queues_are_bounded_in_batches_and_in_bytes():
    subject = accumulator()
    place, *_ = (add(subject).place for _ in range(5))
    assert (subject.is_full(place), subject.is_full()) == (True, False)

    place = add(subject, 1, size=QUEUE_BYTES).place
    assert (subject.is_full(place), subject.is_full()) == (False, True)


def append(log, sequence):
    """Model a Kafka partition; return whether it acknowledges a batch."""
    if not log or sequence == log[-1] + 1:
        log.append(sequence)
    return sequence in log[-5:]


@given(
    partitions=st.lists(st.integers(0, 2), min_size=15),
    faults=st.lists(st.sampled_from([None, None, "not appended", "response lost"])),
)
def test_every_batch_is_appended_once_in_order(partitions, faults):
    subject, logs, in_flight = accumulator(), defaultdict(list), deque()
    batches = [add(subject, partition) for partition in partitions]

    for fault in [*faults, *[None] * (len(batches) + 15)]:
        in_flight += [(request, dict(request)) for request in requests(subject)]
        request, written = in_flight.popleft() if in_flight else ({}, {})
        for place, batch in written.items():
            is_in = fault != "not appended" and append(logs[place], batch.sequence)
            if place in request and fault:
                subject.requeue(batch)
                subject.unmute(place)
            elif place in request:
                assert is_in
                subject.acknowledge(place, enforces_order=True)

    assert logs == {
        one.place: list(range(partitions.count(one.partition))) for one in batches
    }
