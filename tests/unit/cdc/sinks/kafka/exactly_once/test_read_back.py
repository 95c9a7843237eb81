"""The read-back recognizes exactly the events that are in the log."""

from hypothesis import given
from hypothesis import strategies as st

from cdc.outbox import Event
from cdc.sinks.kafka.client.batches import RecordBatch
from cdc.sinks.kafka.client.fetched import batches_in
from cdc.sinks.kafka.partitioner import partition_of
from cdc.sinks.kafka.stores.published_offsets import transaction_of
from cdc.sinks.published_events import PublishedEvents

AT = b"2026-01-31T12:00:00.123456Z"


def event(lsn: int, number: int, *, epoch: int = 0, committed: bytes = AT) -> Event:
    position = b"%04X-%016X-%08X" % (epoch, lsn, number)
    return event_with(("cdc.position", position), ("cdc.committed", committed))


def event_with(*headers: tuple[str, bytes | None]) -> Event:
    return Event("1", "order", b"k", b"{}", [("id", b"1"), *headers], 0, b"k", 100)


@given(
    st.sets(st.tuples(st.integers(1, 5), st.integers(0, 40))),
    st.tuples(st.integers(1, 5), st.integers(0, 40)),
)
def test_event_missing_from_read_back_is_resent(
    found: set[tuple[int, int]], asked: tuple[int, int]
) -> None:
    published = PublishedEvents()
    for lsn, number in found:
        published.add(event(lsn, number))

    assert published.has(event(*asked)) is (asked in found)
    transactions = [transaction_of(event(lsn, 0).headers) for lsn, _ in found]
    assert published.last == max(transactions, default=b"")


def test_event_at_the_same_position_after_a_failover_counts_as_new() -> None:
    """A promoted standby may commit another transaction at the old primary's LSN."""
    published = PublishedEvents()
    published.add(event(7, 0))

    assert not published.has(event(7, 0, committed=AT.replace(b"12:", b"13:")))
    assert not published.has(event(7, 0, epoch=1))


def test_replayed_event_never_counts_as_already_published() -> None:
    published = PublishedEvents()
    replayed = event_with(("cdc.replay", b"run"))
    published.add(replayed)

    assert not published
    assert not published.has(replayed)


def test_same_id_in_another_table_is_a_new_event() -> None:
    """It can have the other row's index if only one table was published before."""
    published = PublishedEvents()
    published.add(event(7, 0))

    assert published.has(event(7, 0))
    assert not published.has(event(7, 0)._replace(key=b"other"))
    assert not published.has(event(7, 0)._replace(value=b"other"))


def test_uuid_event_is_matched_despite_changed_content() -> None:
    """The settings may have changed since it was sent."""
    unique = ("id", b"0d5a1f5e-7c1c-4b0e-9d0c-3f1f0f0a7a11")
    sent = event(7, 0)
    sent = sent._replace(headers=[unique, *sent.headers[1:]])
    published = PublishedEvents()
    published.add(sent)

    assert published.has(sent._replace(key=b"other", value=b"other"))


def test_read_back_over_its_limit_resends_everything_from_one_transaction_on() -> None:
    """Resending only some events would put them after later ones of their key."""
    published = PublishedEvents(limit=3)
    for lsn in (1, 2, 5, 3, 4, 6):  # as read from two partitions
        published.add(event(lsn, 0))

    there = [lsn for lsn in range(1, 8) if published.has(event(lsn, 0))]
    assert there == [1, 2]


def test_fetch_is_split_into_complete_batches() -> None:
    data = b""
    for producer_id in (3, 4):
        batch = RecordBatch("t", 0, limit_bytes=1000)
        for number in range(2):
            batch.encode(number, 0, b"k", b"v", [])
            batch.count += 1
        batch.close(producer_id, epoch=9, sequence=0)
        data += batch.data

    found = list(batches_in(data))

    assert [(it.producer_id, it.epoch, it.next_offset) for it in found] == [
        (3, 9, 2),
        (4, 9, 2),
    ]
    assert b"".join(it.data for it in found) == data
    assert len(list(batches_in(data[:-1]))) == 1
    assert list(batches_in(data[:30])) == []


def after_removal(found: Event, *, is_compacted: bool) -> PublishedEvents:
    published = PublishedEvents()
    published.incomplete.add(found.topic)
    if is_compacted:
        published.compacted.add(found.topic)
    published.add(found, found.topic)
    return published


def test_event_replaced_by_compaction_is_not_resent() -> None:
    published = after_removal(event(3, 0), is_compacted=True)

    assert [lsn for lsn in (1, 2, 3, 4) if published.must_send(event(lsn, 0))] == [4]
    assert published.must_send(event(1, 1)._replace(key=b"other"))
    assert published.must_send(event(1, 2)._replace(topic="other"))


def test_new_event_at_reused_position_is_not_seen_as_compacted() -> None:
    published = after_removal(event(3, 0), is_compacted=True)

    assert published.must_send(event(2, 0, committed=b"2026-02-01T00:00:00.000000Z"))


def test_expired_event_is_resent_with_its_successors() -> None:
    published = after_removal(event(3, 0), is_compacted=False)

    assert all(published.must_send(event(lsn, 0)) for lsn in (2, 3, 4))


def test_later_record_in_another_partition_is_no_evidence_of_compaction() -> None:
    published = after_removal(event(3, 0), is_compacted=True)

    assert published.must_send(event(2, 0)._replace(partition_key=1), 2, partition_of)


def test_compaction_is_judged_in_the_partition_of_the_configured_partitioner() -> None:
    published = after_removal(event(3, 0), is_compacted=True)
    older = event(2, 0)._replace(partition_key=b"key")

    assert not published.must_send(older, 2, lambda _key, _count: 0)
    assert published.must_send(older, 2, lambda _key, _count: 1)


def test_parked_event_is_sent_although_its_successor_is_in_the_log() -> None:
    published = after_removal(event(3, 0), is_compacted=True)
    published.add_late([event(2, 0)])

    assert published.must_send(event(2, 0))
    assert not published.must_send(event(3, 0))
