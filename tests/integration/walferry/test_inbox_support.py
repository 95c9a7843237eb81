"""An operator sees which events are stored, and for which event each one waits."""

import json

import psycopg
import pytest

from tests.services.transactions import uri
from walferry import Inbox, Message, PermanentError
from walferry.__main__ import main

pytestmark = pytest.mark.postgres
HAS_PARKED = 3
KEY = "ann@example.com"


def reject(_connection, _event):
    raise PermanentError("no such basket")


@pytest.fixture
def store(database):
    def store(event_id, kind="Placed", key=KEY, name="mail"):
        headers = ("id", event_id.encode()), ("type", kind.encode())
        event = Message(
            topic="order", key=key.encode(), headers=headers, ordered_by=key
        )
        assert Inbox(name).process(connection, event, reject) == "parked"

    with psycopg.connect(database.dsn) as connection:
        yield store


@pytest.fixture
def parked(database, capsys):
    def parked(*options, code=HAS_PARKED):
        assert main(["inbox", "parked", *options, "--dsn", uri(database.dsn)]) == code
        out = capsys.readouterr().out
        return json.loads(out) if "--json" in options else out.splitlines()

    return parked


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
def test_list_has_type_key_and_the_event_that_failed(
    store, parked, monkeypatch, driver
):
    monkeypatch.setattr("walferry.cli.database.find_spec", lambda name: name == driver)
    store("b1", key="\x1b[2J\n")
    store("a2", name="billing")
    for event_id, kind in ("a1", "Checked"), ("a2", "Placed"), ("a3", "Paid"):
        store(event_id, kind)

    odd, *_, last, _ = parked()
    events = parked("--json")["events"]

    assert odd.isprintable()
    assert all(word in last for word in ("a3", "a1", "Paid", KEY))
    assert [(one["id"], one["type"], one["waits_for"]) for one in events[1:]] == [
        ("a2", "Placed", None),
        ("a1", "Checked", None),
        ("a2", "Placed", "a1"),
        ("a3", "Paid", "a1"),
    ]
    assert {(one["key"], one["state"]) for one in events[1:]} == {(KEY, "parked")}


async def test_retrying_event_does_not_wait_for_one_that_it_has_passed(
    database, store, parked
):
    for event_id in "a1", "a2", "a3":
        store(event_id)
    await database.execute(  # as with park_key=False
        "UPDATE walferry_inbox_failed"
        " SET is_parked = false, attempts = (event_id = 'a2')::int"
        " WHERE event_id > 'a1'"
    )

    found = parked("--json", "--all")

    assert (found["parked"], found["retrying"]) == (1, 2)
    assert [(one["state"], one["waits_for"]) for one in found["events"]] == [
        ("parked", None),
        ("retrying", None),
        ("retrying", "a2"),
    ]


def test_json_is_printed_even_if_nothing_is_parked(parked):
    assert parked("--json", code=0) == {"parked": 0, "retrying": 0, "events": []}
