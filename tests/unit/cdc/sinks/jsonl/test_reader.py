"""The record reader returns what was written, byte for byte."""

from cdc.outbox import Event, batch_of
from cdc.sinks import StoredPosition
from cdc.sinks.jsonl.sink import JsonlSink


def event(number, topic, value=b"\xff"):
    headers = [("none", None), ("cdc.position", b"%04d" % number)]
    return Event(str(number), topic, None, value, headers, number, None, 1)


async def written(path, *events):
    async with JsonlSink(str(path)) as sink:
        await (await sink.publish(batch_of([*events])))
    return sink


async def test_scan_keeps_duplicates_and_skips_damaged_lines(tmp_path):
    path = tmp_path / "events"
    path.write_text(
        'junk\n{"id": "0", "topic": "a", "timestamp_ms": 9, "headers": 1}\n'
    )
    twice = event(2, "a")
    sink = await written(path, event(1, "a"), twice, event(3, "b"), twice)

    found = [one async for one in sink.record_reader.scan({"a": 2})]

    copies = [("2", None, b"\xff", twice.headers, 2, 0, line) for line in (4, 6)]
    assert found == [("a", copies)]
    assert await sink.record_reader.topics() == ["a", "b"]


async def test_newest_position_is_found_in_a_long_last_line(tmp_path):
    sink = await written(
        tmp_path / "events", event(1, "a"), event(2, "a", b"x" * (3 << 20))
    )

    async with sink.positions as positions:
        await positions.write(StoredPosition("relay", 1, b"{}"))
        assert await positions.newest_published() == "0002"
        await positions.write(StoredPosition("another", 1, b"{}"))
        assert await positions.newest_published() == ""
