"""No text from a handler selects a stored event's state, in any release's rows."""

import json

import psycopg
import pytest

from walferry import Inbox, Message, PermanentError, hold
from walferry.__main__ import main

pytestmark = pytest.mark.postgres
DEATHS = "Unfinished: the process has probably died in its handler"
NO_HANDLER = "'Gone' has no handler: add one, or map the type to None"
TEXTS = [
    "PermanentError: declined",
    f"Held: {NO_HANDLER}",
    "Retry requested: declined",
    "declined (unfinished tries: 1)",
    f"{DEATHS} (unfinished tries: 99)",
    "Perma\0nentError: declined",
    f"{DEATHS} (unfinished tries: 99)".rjust(2000) + " is cut off here",
]
END_PAUSES = "UPDATE walferry_inbox_failed SET failed_at = now() - interval '1 hour'"
START_PAUSES = "UPDATE walferry_inbox_failed SET failed_at = now() + interval '1 hour'"


class Billing:
    """A key with two events, of which the first fails until a fix is deployed."""

    def __init__(self, dsn, connection, capsys):
        self.dsn, self.db, self._capsys = dsn, connection, capsys
        self.inbox, self.applied = Inbox("billing", attempts=1), []
        self.first, self.second = (
            Message(headers=(("id", name), ("type", b"Placed")), ordered_by="a")
            for name in (b"a1", b"a2")
        )

    def fail_with(self, error):
        def fail(_connection, _event):
            raise error

        self.inbox.process(self.db, self.first, fail)
        self.inbox.process(self.db, self.second, fail)

    def retry_with_fix(self, pauses=END_PAUSES):
        self.db.execute(pauses)
        fixed = {"Placed": lambda _, event: self.applied.append(event.id), "*": hold}
        self.inbox.retry_due(self.db, fixed)
        return self.applied

    def held(self):
        main(["inbox", "status", "--json", "--dsn", self.dsn])
        return json.loads(self._capsys.readouterr().out)["consumers"][0]["held"]


@pytest.fixture
def billing(database, capsys):
    with psycopg.connect(database.dsn, autocommit=True) as connection:
        yield Billing(database.dsn, connection, capsys)


@pytest.mark.parametrize("name", ["PermanentError", "Held"])
def test_foreign_class_is_retried_like_any_other(billing, name):
    billing.fail_with(type(name, (Exception,), {})(NO_HANDLER))

    assert billing.held() == 0
    assert billing.retry_with_fix() == ["a1", "a2"]


@pytest.mark.parametrize("text", TEXTS, ids=range(len(TEXTS)))
def test_text_given_to_failed_is_shown_and_changes_no_pause(billing, text):
    assert billing.inbox.failed(billing.db, billing.first, text)

    [parked] = billing.inbox.parked(billing.db)
    assert text.replace("\0", "")[:2000] in parked.error
    assert billing.retry_with_fix(START_PAUSES) == []
    assert billing.retry_with_fix() == ["a1"]


@pytest.mark.parametrize("text", ["(unfinished tries: 1)", "no (unfinished tries: 1)"])
def test_permanent_error_stays_parked_however_it_ends(billing, text):
    billing.fail_with(PermanentError(text))

    assert billing.retry_with_fix() == []


@pytest.mark.parametrize(
    ("error", "is_parked"),
    [
        ("PermanentError: declined", False),
        (f"Held: {NO_HANDLER}", False),
        ("Held: declined", True),
        ("KeyError: total (unfinished tries: 3)", False),
        ("KeyError: total (unfinished tries: 99)", True),
    ],
)
def test_row_of_an_earlier_release_is_retried(billing, error, is_parked):
    billing.fail_with(KeyError("total"))
    billing.db.execute(
        "UPDATE walferry_inbox_failed SET is_parked = %s,"
        " error = CASE WHEN attempts > 0 THEN %s END,"
        " headers = replace(headers::text, %s, '')::json",
        [is_parked, error, ', ["walferry.awaits_redelivery", "true"]'],
    )

    assert billing.held() == 0
    assert billing.retry_with_fix() == ["a1", "a2"]
