"""The retry state that a release has stored keeps its meaning."""

from pathlib import Path

import psycopg
import pytest

from walferry import Inbox, Message
from walferry import __main__ as program

pytestmark = pytest.mark.postgres
RECORDINGS = sorted(Path(__file__).parents[2].glob("released/*/inbox.sql"))
RETRYING = sorted(Path(__file__).parents[2].glob("released/*/inbox_retrying.sql"))
WITH_ORIGIN = [one for one in RETRYING if not one.parent.name.startswith("0.7.")]
OTHER_HEADERS = ("type", b"Placed"), ("odd", b"\xfe"), ("empty", None)


@pytest.mark.parametrize("recording", RECORDINGS, ids=lambda path: path.parent.name)
async def test_each_stored_state_is_retried_as_its_release_meant(source_of, recording):
    database, inbox, applied = await source_of(), Inbox("billing", attempts=2), []
    await database.execute(recording.read_text("utf-8"))

    def apply(_connection, event):
        applied.append(event.value[1:].decode())

    with psycopg.connect(database.dsn, autocommit=True) as db:
        first, *others = inbox.parked(db)
        assert (first.attempts, first.error) == (2, "KeyError: 'total'")
        assert first.headers == (("id", b"a1"), ("type", b"Placed"), ("odd", b"\xfe"))
        assert [one.id for one in others] == ["a2", "b1", "b2", None]

        db.execute("UPDATE walferry_inbox_failed SET failed_at = '2000-01-01'")
        inbox.retry_due(db, apply)
        assert applied == ["a1", "a2"]

        assert program.main(["inbox", "retry", "billing", "--dsn", database.dsn]) == 0
        inbox.retry_due(db, apply)
        assert applied[2:] == ["b1", "b2", "d1"]

        redelivered = Message(headers=(("id", b"c1"),), ordered_by="orders c")
        assert inbox.failed(db, redelivered, "its second attempt")


@pytest.mark.parametrize("recording", RETRYING, ids=lambda path: path.parent.name)
async def test_retrying_events_are_whole_and_keep_their_attempts_and_their_order(
    source_of, recording
):
    database, inbox, applied = await source_of(), Inbox("billing", attempts=2), []
    await database.execute(recording.read_text("utf-8"))

    def apply(_connection, event):
        if event.id == "b1":
            raise KeyError("total")
        applied.append(event)

    with psycopg.connect(database.dsn, autocommit=True) as db:
        assert [one.id for one in inbox.parked(db)] == ["c1"]
        headers = (("id", b"a3"),)
        later = Message(topic="orders", headers=headers, ordered_by="orders a")
        assert inbox.process(db, later, apply) != "applied"

        db.execute("UPDATE walferry_inbox_failed SET failed_at = '2000-01-01'")
        inbox.retry_due(db, apply)

        parked = [(one.id, one.attempts) for one in inbox.parked(db)]
    assert parked == [("b1", 2), ("b2", 0)]
    assert [one.id for one in applied if one.id != "c1"] == ["a1", "a2", "a3"]
    recorded = {one.id: one for one in applied if one.id != "a3"}
    assert recorded.keys() == {"a1", "a2", "c1"}
    for name, one in recorded.items():
        raw = name.encode()
        assert (one.topic, one.key, one.value) == ("orders", raw[:1], b"\xff" + raw)
        assert one.headers == (("id", raw), *OTHER_HEADERS)


@pytest.mark.parametrize("recording", WITH_ORIGIN, ids=lambda path: path.parent.name)
async def test_retrying_events_keep_their_origin(source_of, recording):
    database, origins = await source_of(), {}
    await database.execute(recording.read_text("utf-8"))
    await database.execute("UPDATE walferry_inbox_failed SET failed_at = '2000-01-01'")

    def apply(_connection, event):
        origins[event.id] = event.partition, event.offset, event.place

    with psycopg.connect(database.dsn, autocommit=True) as db:
        Inbox("billing", attempts=2).retry_due(db, apply)

    assert origins == {
        name: (0, offset, f"orders, partition 0, offset {offset}")
        for offset, name in enumerate(["a1", "a2", "b1", "b2", "c1"])
    }
