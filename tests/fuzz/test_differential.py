"""Whatever the C modules accept, Python turns into the same bytes."""

import ctypes
import gc
import os
import sys
from contextlib import suppress
from importlib import import_module
from types import SimpleNamespace

import pytest
from aiokafka.record.memory_records import MemoryRecords

from cdc.errors import MappingError
from cdc.outbox import headers_column as headers
from cdc.sinks.kafka.client import record_batch
from cdc.sources.polling.queries.messages import Rows
from tests.fuzz.inputs import JSONB, NOW_MS, TEXT, Inputs
from tests.unit.cdc.outbox.plain_parts import (
    BEGUN,
    NAMES,
    ROOM,
    ROW,
    boundaries,
    compiled,
    in_python,
    take,
)
from tests.unit.cdc.outbox.rows import OUTBOX, PLAIN, streamed
from tests.unit.cdc.outbox.test_plain_streams import DECODERS, Player, Streams
from tests.unit.cdc.wal import messages

pytestmark = compiled

FIRST = int(os.environ.get("WALFERRY_FUZZ_SEED", "0"))
SEEDS = range(FIRST, FIRST + int(os.environ.get("WALFERRY_FUZZ_ROUNDS", "200")))


def exactly(event):
    return event, type(event), [type(field) for field in event]


def prepared(inputs, plugin):
    """Return a layout, its decode function and its mapper."""
    layout, decode = inputs.layout(), DECODERS[plugin]().decode
    if plugin == "pgoutput":
        decode(messages.relation(1, "public", "outbox", layout))
    relation = decode(inputs.row(plugin, layout)).relation
    return layout, decode, inputs.mapping().bind(relation, OUTBOX)


@pytest.mark.parametrize("plugin", DECODERS)
def test_c_core_accepts_only_valid_rows(plugin):
    for seed in SEEDS:
        inputs = Inputs(seed)
        layout, decode, mapper = prepared(inputs, plugin)
        for frame in (inputs.row(plugin, layout) for _ in range(8)):
            values = decode(frame).values
            try:
                expected = [exactly(streamed(in_python(mapper), values, begun=BEGUN))]
            except MappingError:
                expected = []
            anomalies = mapper.anomalies.copy()
            mapper.anomalies.clear()

            events = take(mapper.plain, iter([frame]), BEGUN, 0, ROOM).events

            assert list(map(exactly, events)) == expected, seed
            if expected:
                assert mapper.anomalies == anomalies, seed
                assert [exactly(streamed(mapper, values, begun=BEGUN))] == expected
            mapper.anomalies.clear()


def warmed(inputs, plugin):
    """Return a decode function, a mapper, and rows whose topics it knows."""
    layout, decode, mapper = prepared(inputs, plugin)
    rows = [inputs.row(plugin, layout) for _ in range(3)]
    for row in rows:
        with suppress(MappingError):
            streamed(mapper, decode(row).values)
    return decode, mapper, rows


@pytest.mark.parametrize("plugin", DECODERS)
def test_mutated_frames_fall_back_to_python_or_decode_alike(plugin):
    begin, _ = boundaries(plugin, 1000, 7)
    for seed in SEEDS:
        inputs = Inputs(seed)
        decode, mapper, rows = warmed(inputs, plugin)
        for frame in map(inputs.mutated, rows * 30):
            for event in mapper.plain.take(iter([frame]), BEGUN, 0, ROOM, {})[0]:
                values = decode(frame).values
                assert event == streamed(in_python(mapper), values, begun=BEGUN), seed
        for frame in map(inputs.mutated, [begin] * 30):
            begun = take(mapper.plain, iter([frame]), None, 0, ROOM).transaction
            assert begun is None or begun == decode(frame), seed


def outcome(mapper, values):
    """Return a row's event, or why it is rejected."""
    try:
        return streamed(mapper, values)
    except MappingError as exc:
        return str(exc)


def test_mutated_headers_are_read_alike_by_all_three_parsers():
    layout = [*((name, TEXT) for name in NAMES[:5]), ("headers", JSONB)]
    described = messages.relation(1, "public", "outbox", layout)
    mapper = PLAIN.bind(DECODERS["pgoutput"]().decode(described), OUTBOX)
    pure = in_python(mapper)
    for seed in SEEDS:
        inputs = Inputs(seed)
        valid = inputs.json_object().encode()
        for column in [valid, *map(inputs.mutated, [valid] * 50)]:
            values = (*map(str.encode, ROW), column)
            assert outcome(mapper, values) == outcome(pure, values), (seed, column)
            try:
                pairs = headers.header_pairs(column)
            except ValueError:
                continue
            assert pairs == headers._exact_pairs(column), (seed, column)


@pytest.mark.parametrize("plugin", DECODERS)
def test_c_and_python_build_the_same_batches_from_random_streams(plugin):
    for seed in SEEDS[::5]:
        streams = Streams(seed)
        player = Player(DECODERS[plugin], streams.mapping(), streams.limit(40), 3000)
        frames = streams.stream(plugin)

        story = player.story(frames, quickly=True)

        assert story == player.story(frames, quickly=False), seed


def encoded(records, fill, events, limit, compression=0):
    """Return the events that did not fit, and the batches of three partitions."""
    batches = {partition: records(limit, compression) for partition in range(3)}
    for batch in batches.values():
        batch.encode(0, NOW_MS, None, b"first", [])
        batch.count = 1
    clock = record_batch.Clock(NOW_MS, NOW_MS - 100, NOW_MS - 200, NOW_MS + 200)
    rest = iter(events)
    left = list(iter(lambda: fill(rest, batches, 3, 1, clock), None))
    return left, [
        (one.count, one.last_ms, one.size(), bytes(one.build(2**40, 3, 2**31 - 1)))
        for one in batches.values()
    ]


def test_record_batches_equal_those_of_aiokafka():
    for seed in SEEDS:
        inputs = Inputs(seed)
        events = [inputs.event() for _ in range(inputs.choice([20] * 9 + [400]))]
        limit = inputs.choice([inputs.randint(1, 900), 1 << 20])

        assert encoded(
            record_batch.Records, record_batch.fill, events, limit
        ) == encoded(
            record_batch.LibraryRecords, record_batch.python_fill, events, limit
        ), seed


@pytest.mark.parametrize("compression", [1, 2, 3, 4])
def test_compressed_batches_hold_the_same_records(compression):
    events = [Inputs(seed).event() for seed in range(30)]

    def records(compression):
        for *_, data in encoded(
            record_batch.Records, record_batch.fill, events, ROOM, compression
        )[1]:
            batch = MemoryRecords(data).next_batch()
            assert batch.validate_crc()
            assert batch.compression_type == compression
            yield [(one.key, one.value, one.headers, one.timestamp) for one in batch]

    assert list(records(compression)) == list(records(0))


EMPTY = {"slot": list, "polling": Rows.empty}


def drained_in_c(source, received, room):
    """Drain a stand-in for libpq, and check that each buffer is freed once."""
    drain = import_module(f"cdc.sources.{source}.streaming._copy_data").drain
    rest, buffers, frames = iter(received), {}, EMPTY[source]()
    pointer = ctypes.c_void_p

    @ctypes.CFUNCTYPE(ctypes.c_int, pointer, ctypes.POINTER(pointer), ctypes.c_int)
    def get(_connection, target, _is_async):
        if data := next(rest, b""):
            buffer = ctypes.create_string_buffer(data, len(data))
            target[0] = ctypes.addressof(buffer)
            buffers[target[0]] = buffer
        return len(data)

    free = ctypes.CFUNCTYPE(None, pointer)(buffers.pop)
    libpq = tuple(ctypes.cast(one, pointer).value for one in (get, free))
    result = drain(libpq, 0, frames, room)
    assert not buffers
    return result, frames


def drained_in_python(source, received, room):
    python_drain = import_module(
        f"cdc.sources.{source}.streaming.copy_data"
    ).python_drain
    frames = EMPTY[source]()
    rest = iter([(len(one), memoryview(one)) for one in [*received, b""]])
    pgconn = SimpleNamespace(get_copy_data=lambda _: next(rest))
    return python_drain(pgconn, frames, room), frames


@pytest.mark.parametrize("source", EMPTY)
def test_c_and_python_read_copy_data_identically(source):
    for seed in SEEDS:
        inputs = Inputs(seed)
        tags = inputs.choices([b"w"] * 9 + [b"k"], k=5)
        received = [tag + inputs.randbytes(inputs.randint(22, 40)) for tag in tags]
        for _ in range(inputs.randint(0, 3)):
            keepalive = b"k" + inputs.randbytes(16) + inputs.choice([b"\0", b"\1"])
            received.insert(inputs.randint(0, 5), keepalive)
        room = inputs.randint(0, 250)

        in_c = drained_in_c(source, received, room)
        assert in_c == drained_in_python(source, received, room), seed


@pytest.mark.parametrize("plugin", DECODERS)
def test_accepted_and_rejected_rows_leak_no_objects(plugin):
    work = []
    for inputs in map(Inputs, range(20)):
        _, mapper, rows = warmed(inputs, plugin)
        work += [(mapper, row) for row in (*rows, *map(inputs.mutated, rows * 3))]

    def blocks_after(rounds):
        for mapper, row in work * rounds:
            events = mapper.plain.take(iter([row]), BEGUN, 0, ROOM, {})[0]
            if events:
                encoded(record_batch.Records, record_batch.fill, events, 400)
        gc.collect()
        return sys.getallocatedblocks()

    before = blocks_after(10)

    assert blocks_after(50) - before < 300
