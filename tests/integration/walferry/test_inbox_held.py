"""An event whose type has no handler waits with its key, until a release names it."""

import logging
from collections import OrderedDict
from dataclasses import replace
from enum import StrEnum

import pytest

from tests.integration.walferry.test_inbox_parked import (  # noqa: F401 - a fixture
    db,
    event,
    failed_ago,
    raising,
    succeed,
)
from walferry import Inbox, UsageError, hold
from walferry.inbox import RedisStream, states

# ruff: noqa: F811 - fixtures, and statements from constants
pytestmark = pytest.mark.postgres
HISTORY = [
    *(event("a1"), event("a2", b"Noted"), event("a3")),
    *(event("a4", b"Noted"), event("a5"), event("b1")),
]


class Record(list):
    def __call__(self, _connection, event):
        self.append(event.id)


def held(db):
    query = f"SELECT event_id FROM walferry_inbox_failed f WHERE {states.is_held('f')}"
    return [name for (name,) in db.execute(query)]


@pytest.mark.parametrize("retry", [Inbox.retry_due, Inbox.retry_parked])
@pytest.mark.parametrize("entry", ["Noted", "*"])
@pytest.mark.parametrize("is_wanted", [True, False])
def test_next_release_applies_or_drops_held_events_in_order(
    db, retry, entry, is_wanted
):
    inbox, seen = Inbox("billing"), Record()
    old = {"Placed": seen, "*": hold}

    outcomes = inbox.process_many(db, HISTORY, old)
    failed_ago(db, 300)
    assert retry(inbox, db, old) == 0
    assert outcomes == ["applied", *["parked"] * 4, "applied"]
    assert (held(db), inbox.status().failures) == (["a2"], 0)

    failed_ago(db, 300)
    count = retry(inbox, db, old | {entry: seen if is_wanted else None})

    released = ["a2", "a3", "a4", "a5"] if is_wanted else ["a3", "a5"]
    assert (seen, count) == (["a1", "b1", *released], len(released))
    assert inbox.parked(db) == []
    replayed = inbox.process(db, HISTORY[1], seen)
    assert replayed == ("duplicate" if is_wanted else "applied")


def test_released_event_has_the_headers_that_it_arrived_with(db):
    inbox, seen = Inbox("billing"), []
    inbox.process(db, HISTORY[1], {"*": hold})

    inbox.retry_parked(db, lambda _, event: seen.append(event.headers))

    assert seen == [HISTORY[1].headers]


@pytest.mark.parametrize("other", [None, hold])
def test_other_mapping_neither_drops_nor_holds_an_event_that_has_failed(db, other):
    inbox, forged = Inbox("shop", attempts=1), ("walferry.stored_at", b"held")
    message = replace(HISTORY[0], headers=(*HISTORY[0].headers, forged))
    inbox.process(db, message, {"Placed": raising(KeyError), "*": hold})

    inbox.retry_parked(db, {"*": other})
    inbox.retry_parked(db, {"*": None})

    assert held(db) == []
    assert inbox.retry_parked(db, succeed) == 1


def test_event_that_a_newer_release_has_applied_is_a_duplicate(db):
    inbox = Inbox("billing")
    inbox.process(db, HISTORY[1], succeed)

    assert inbox.process(db, HISTORY[1], {"*": hold}) == "duplicate"


@pytest.mark.parametrize("choice", [{}, {"*": hold}])
def test_other_type_is_kept_although_key_of_cannot_read_it(db, choice):
    inbox = Inbox("billing", key_of=lambda event: {"Placed": "a"}[event.type])
    handlers = {"Placed": succeed, **choice}

    outcomes = inbox.process_many(db, HISTORY[:3], handlers)

    assert outcomes == ["applied", "parked", "applied"]
    inbox.retry_parked(db, handlers | {"Noted": None})
    assert inbox.parked(db) == []


def test_without_a_choice_run_refuses_and_process_holds_with_one_error(db, caplog):
    inbox, handlers = Inbox("billing"), {"Placed": succeed}
    with pytest.raises(UsageError, match=r'"\*": walferry.hold.*"\*": None'):
        inbox.run(RedisStream(None, "orders"), db, handlers)

    assert inbox.process(db, event("c1", b"Noted"), handlers) == "parked"
    assert inbox.process_many(db, HISTORY, handlers).count("parked") == 4
    assert inbox.retry_due(db, handlers) == 0

    levels = [record.levelno for record in caplog.records]
    assert levels == [logging.ERROR, logging.WARNING]  # the latter names the type
    assert sorted(held(db)) == ["a2", "c1"]


def test_mapping_that_changes_between_calls_is_checked_again(db):
    inbox, handlers = Inbox("billing"), {"Placed": succeed, "*": hold}
    assert inbox.process(db, event("a"), handlers) == "applied"

    handlers["Rare"] = lambda _event: None

    for _ in range(2):
        with pytest.raises(UsageError, match="the handler"):
            inbox.process(db, event("b"), handlers)


@pytest.mark.parametrize("retry", [Inbox.retry_due, Inbox.retry_parked])
@pytest.mark.parametrize(
    ("handlers", "tries"),
    [
        ({"Placed": succeed, "*": hold}, 0),
        ({"Noted": hold, "*": succeed}, 0),
        (OrderedDict({"*": hold}), 2),
    ],
)
def test_restarted_release_warns_once_and_a_dict_tries_no_held_event(
    db, caplog, retry, handlers, tries
):
    Inbox("billing").process_many(db, HISTORY[1:3], {"*": hold})
    caplog.clear()
    inbox = Inbox("billing")

    for _ in range(2):
        failed_ago(db, 300)
        assert retry(inbox, db, handlers) == 0

    assert [one.attempts for one in inbox.parked(db)] == [1 + tries, 0]
    assert ["Noted" in record.getMessage() for record in caplog.records] == [True]


@pytest.mark.parametrize(
    "name", ["Noted", 'a"] é\\', "it's", "a has no handler: b", ""]
)
def test_held_type_is_recognized_whatever_its_name(db, name):
    inbox, member = Inbox("billing"), StrEnum("Type", {"NEW": name})["NEW"]
    inbox.process(db, event("a1", name.encode()), {"*": hold})
    failed_ago(db, 300)

    assert inbox.retry_due(db, {member: succeed, "*": hold}) == 1


@pytest.mark.parametrize("retry", [Inbox.retry_due, Inbox.retry_parked])
def test_held_event_that_another_instance_has_applied_is_removed(db, retry):
    inbox = Inbox("billing")
    inbox.process(db, HISTORY[1], {"*": hold})
    db.execute("INSERT INTO walferry_inbox VALUES ('billing', 'a2')")
    failed_ago(db, 300)

    retry(inbox, db, {"*": hold})

    assert inbox.parked(db) == []
