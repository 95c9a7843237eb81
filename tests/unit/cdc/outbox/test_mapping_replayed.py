"""A replayed row gives the same event, with a replay header and no position."""

import json
from dataclasses import replace

import pytest
from aiokafka.record.default_records import DefaultRecordBatchBuilder
from hypothesis import given
from hypothesis import strategies as st

from cdc.errors import MappingError
from cdc.outbox import Columns, Event, EventMapping, Template
from tests.unit.cdc.outbox.rows import OUTBOX, PLAIN, columns, streamed
lazy from cdc.wal.changes import Value

OURS = {"cdc.position", "cdc.xid", "cdc.last", "cdc.committed", "cdc.replay"}
MAPPING = replace(
    PLAIN,
    columns=Columns(headers=("headers",), partition_key=("tenant",)),
    record_headers=(("eventType", Template.parse("{type}/v1")),),
)
TEXT = st.binary(max_size=30)


def replay(mapping: EventMapping, **values: Value) -> Event:
    relation, row = columns(**values)
    binding = mapping.bind(relation, OUTBOX)
    return binding.replayed(row, run_id="r-1", now_ms=1_800_000_000_000)


@given(
    key=TEXT | st.none(),
    payload=TEXT,
    type_name=TEXT | st.none(),
    tenant=TEXT | st.none(),
    headers=st.dictionaries(st.text(max_size=5), st.text(max_size=5), max_size=3),
)
def test_replay_differs_only_in_position_transaction_and_time(
    key: Value,
    payload: bytes,
    type_name: Value,
    tenant: Value,
    headers: dict[str, str],
) -> None:
    relation, row = columns(
        id=b"id-1",
        aggregatetype=b"order",
        aggregateid=key,
        type=type_name,
        payload__bytea=b"\\x" + payload.hex().encode(),
        headers=json.dumps(headers).encode(),
        tenant=tenant,
    )
    binding = MAPPING.bind(relation, OUTBOX)

    from_wal = streamed(binding, row)
    replayed = binding.replayed(row, run_id="r-1", now_ms=1_800_000_000_000)

    common = [pair for pair in from_wal.headers if pair[0] not in OURS]
    assert replayed.headers == [*common, ("cdc.replay", b"r-1")]
    assert replayed.timestamp_ms == 1_800_000_000_000
    assert replayed == from_wal._replace(
        headers=replayed.headers, timestamp_ms=replayed.timestamp_ms
    )


def test_row_cannot_forge_replay_or_position_headers() -> None:
    forged = {"cdc.replay": "x", "cdc.position": "y", "cdc.xid": "1", "cdc.last": "1"}

    event = replay(
        replace(PLAIN, columns=Columns(headers=("headers",))),
        id=b"1",
        aggregatetype=b"t",
        aggregateid=b"k",
        type=b"x",
        payload=b"{}",
        headers=json.dumps(forged).encode(),
    )

    assert event.headers == [("id", b"1"), ("type", b"x"), ("cdc.replay", b"r-1")]


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"id": None}, "a row of public.outbox: its id is NULL"),
        (
            {"aggregateid": None, "payload": None},
            "event id-1 of public.outbox: it has neither key nor payload",
        ),
        (
            {"aggregatetype": b"bad topic/!"},
            "event id-1 of public.outbox: topic .* is not legal",
        ),
    ],
)
def test_unmappable_row_is_identified_without_transaction(
    values: dict[str, Value], words: str
) -> None:
    given_row: dict[str, Value] = {
        "id": b"id-1",
        "aggregatetype": b"order",
        "aggregateid": b"k",
        "type": b"Placed",
        "payload": b"{}",
    }

    with pytest.raises(MappingError, match=words) as raised:
        replay(PLAIN, **(given_row | values))

    assert "transaction" not in str(raised.value)


@pytest.mark.parametrize("size", [0, 1, 63, 64, 8191, 20_000])
def test_size_is_upper_bound_of_kafka_record(
    size: int,
) -> None:
    value = b"x" * size
    relation, row = columns(
        id=value, aggregatetype=b"t", aggregateid=value, type=value, payload=value
    )

    event = PLAIN.bind(relation, OUTBOX).replayed(row, run_id="r" * 80, now_ms=1 << 41)

    batch = DefaultRecordBatchBuilder(2, 0, 1, -1, -1, -1, 1 << 30)
    batch.append(0, event.timestamp_ms, event.key, event.value, event.headers)
    assert len(batch.build()) <= event.size_bytes
