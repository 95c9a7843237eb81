# ruff: noqa: ASYNC240 - a test's own small files


import asyncio
import os
lazy from pathlib import Path

import orjson
import pytest

from cdc.check_result import Status
from cdc.errors import SinkUnavailable, StreamLost
from cdc.sinks.jsonl.parking import FileParking


@pytest.fixture
def events(tmp_path: Path) -> Path:
    return tmp_path / "events.jsonl"


async def all_of(place: FileParking, start: int = 0) -> list[tuple[str, bytes | None]]:
    return [record async for piece in place.read(start) for record in piece.records]


async def test_appended_records_are_read_in_order(events: Path) -> None:
    records = [("a", b'{"n":1}'), ("a", None), ("b", b'{"n":2}')]
    async with FileParking(str(events)) as place:
        assert await all_of(place) == []
        await place.append(records[:2])
        (piece,) = [piece async for piece in place.read()]
        await place.append(records[2:])

    async with FileParking(str(events)) as place:
        assert await all_of(place) == records
        assert await all_of(place, piece.next) == records[2:]


async def test_records_after_a_torn_line_are_still_read(events: Path) -> None:
    place = FileParking(str(events))
    await place.append([("a", b"{}")])
    with events.with_name("events.jsonl.parked").open("ab") as file:
        file.write(b'{"key": "b", "par')

    assert await all_of(place) == [("a", b"{}")]
    await place.append([("c", b"{}")])

    assert await all_of(place) == [("a", b"{}"), ("c", b"{}")]


async def test_concurrent_appends_do_not_interleave(events: Path) -> None:
    text = orjson.dumps({"x": "x" * 100_000})
    places = [FileParking(str(events)) for _ in range(4)]

    await asyncio.gather(
        *(place.append([(f"{n}", text)]) for n, place in enumerate(places))
    )

    assert sorted(await all_of(places[0])) == [(f"{n}", text) for n in range(4)]


async def test_file_inherits_permissions_of_the_events_file(events: Path) -> None:
    events.touch()
    events.chmod(0o664)

    await FileParking(str(events)).append([("a", b"{}")])

    parked = events.with_name("events.jsonl.parked")
    assert parked.stat().st_mode & 0o777 == 0o664


async def test_payloads_are_private_without_an_events_file(events):
    events.unlink(missing_ok=True)
    events.parent.chmod(0o755)

    await FileParking(str(events)).append([("a", b"{}")])

    assert events.with_name("events.jsonl.parked").stat().st_mode & 0o777 == 0o640


async def test_nothing_is_appended_after_the_slot_is_lost(events: Path) -> None:
    place = FileParking(str(events))

    def gone() -> None:
        raise StreamLost

    place.before_send = gone
    with pytest.raises(StreamLost):
        await place.append([("a", b"{}")])

    assert await all_of(place) == []


async def test_unusable_file_is_reported_with_a_remedy(
    events: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(SinkUnavailable, match=r"x\.parked.*written") as error:
        await FileParking(str(events / "x")).append([("a", b"{}")])
    assert "create its directory" in error.value.hint
    place = FileParking(str(events))
    events.with_name("events.jsonl.parked").mkdir()
    with pytest.raises(SinkUnavailable, match="cannot be read"):
        await all_of(place)

    assert (await place.check())[0].status is Status.OK
    monkeypatch.setattr(os, "access", lambda *_: False)
    assert (await place.check())[0].status is Status.FAILURE
    assert await place.make() == []


LARGE = orjson.dumps({"value": 'Zoë "}}' * 300_000})


async def test_large_documents_are_read_among_small_ones(events: Path) -> None:
    records = [("a", b"{}"), ('"b"', LARGE), ("c", None), ("d", LARGE)]
    place = FileParking(str(events))

    await place.append(records)

    assert await all_of(place) == records


@pytest.mark.parametrize("missing", [2, 3, 4, 5, 1000])
async def test_torn_large_line_is_skipped(events: Path, missing: int) -> None:
    place, file = FileParking(str(events)), events.with_name("events.jsonl.parked")
    await place.append([("a", LARGE)])
    os.truncate(file, file.stat().st_size - missing)

    assert await all_of(place) == []
    await place.append([("b", b"{}")])

    assert await all_of(place) == [("b", b"{}")]
