"""Parked messages are retried when they are due, and an operator can see them."""

import time
from dataclasses import replace

import psycopg
import pytest

from tests.services.transactions import uri
from walferry import Inbox, Message, PermanentError, TransientError, UsageError
from walferry import __main__ as program

pytestmark = pytest.mark.postgres
INBOX = Inbox("billing", attempts=1, park_without_id=True)


@pytest.fixture
def db(database):
    with psycopg.connect(database.dsn, autocommit=True) as connection:
        yield connection


def event(name, kind=b"Placed", place=""):
    headers = ("id", name.encode()), ("type", kind)
    return Message(headers=headers, ordered_by=name[:1], place=place)


def succeed(_connection, _event):
    pass


def raising(error):
    def handler(_connection, _event):
        raise error

    return handler


def failed_ago(db, seconds):
    update = "UPDATE walferry_inbox_failed SET failed_at = now() - %s * interval '1 s'"
    db.execute(update, [seconds])


@pytest.mark.parametrize("error", [KeyError, TransientError])
def test_pauses_double_up_to_five_minutes(db, error):
    INBOX.process_many(db, [event("a1"), event("a2")], raising(KeyError))
    db.execute("UPDATE walferry_inbox_failed SET attempts = attempts * 6")

    for attempts, pause_s in enumerate([64, 128, 256, 300, 300], 6):
        for seconds, expected in (pause_s - 20, attempts), (pause_s, attempts + 1):
            failed_ago(db, seconds)
            INBOX.retry_due(db, raising(error))
            assert [one.attempts for one in INBOX.parked(db)] == [expected, 0]

    failed_ago(db, 300)
    assert INBOX.retry_due(db, succeed) == 2


def test_retries_read_few_rows_although_their_plans_date_from_an_empty_table(db):
    def rows_read_to_drain(names):
        for name in names:
            INBOX.failed(db, replace(event(name), ordered_by=name), "a bug")
        failed_ago(db, 300)
        before = rows_read()
        assert INBOX.retry_due(db, succeed) == len(names)
        return rows_read() - before

    def rows_read():
        db.execute("SELECT pg_stat_force_next_flush()")
        query = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables"
        query += " WHERE relname = 'walferry_inbox_failed'"
        return db.execute(query).fetchone()[0]

    rows_read_to_drain([f"a{n}" for n in range(20)])

    assert rows_read_to_drain([f"b{n}" for n in range(100)]) < 100 * 10


@pytest.mark.parametrize("sequence_at", [1, 3], ids=["below", "equal"])
@pytest.mark.parametrize("park_key", [True, False])
def test_order_survives_a_copy_of_the_rows_without_their_sequence(
    db, topic, sequence_at, park_key
):
    inbox, seen = Inbox("billing", attempts=1, park_key=park_key), []
    db.execute("ALTER TABLE walferry_inbox_failed ALTER number RESTART 3")
    inbox.process(db, event("a1"), raising(KeyError))
    db.execute(f"ALTER TABLE walferry_inbox_failed ALTER number RESTART {sequence_at}")
    db.execute(
        f'CREATE ROLE "{topic}"; GRANT SELECT, INSERT, UPDATE, DELETE'
        f' ON walferry_inbox, walferry_inbox_failed TO "{topic}"; SET ROLE "{topic}"'
    )

    names = [f"a{number}" for number in range(1, 9)]
    for name in names[1:]:
        assert inbox.process(db, event(name), raising(KeyError)) == "parked"
    inbox.retry_parked(db, lambda _, one: seen.append(one.id))

    assert seen == names


class Invalid(PermanentError):
    pass


@pytest.mark.parametrize("error", [PermanentError, Invalid])
def test_permanent_error_waits_for_an_operator(db, error):
    INBOX.process_many(db, [event("a1"), event("a2")], raising(error))
    failed_ago(db, 1000)

    assert INBOX.retry_due(db, succeed) == 0
    assert INBOX.retry_parked(db, succeed) == 2


def test_mapping_skips_other_types_but_drops_nothing_parked_or_untyped(db):
    inbox, handlers = Inbox("billing", attempts=1), {"Placed": succeed, "*": None}
    inbox.process(db, event("a", b"Paid"), raising(KeyError))

    assert inbox.process(db, event("b", b"Paid"), handlers) == "skipped"
    assert inbox.process(db, event("c", None), handlers) == "parked"
    assert inbox.retry_parked(db, handlers) == 0
    assert inbox.status().skipped == 1
    assert inbox.retry_parked(db, succeed) == 2
    assert inbox.process(db, event("b", b"Paid"), succeed) == "applied"


def test_each_skipped_type_is_logged_once_unless_it_is_named(db, caplog):
    for name in "Paid", "Sent", "Viewed", "Paid":
        INBOX.process(db, event("a", name.encode()), {"Viewed": None, "*": None})

    assert [record.args[1] for record in caplog.records] == ["Paid", "Sent"]


@pytest.mark.parametrize("name", ["", "17", "x" * 3000], ids=len)
def test_message_without_a_usable_id_is_parked_once_and_blocks_no_key(db, name):
    batch = [event(name), event(name), event(name[:1] + "a")]

    assert INBOX.process_many(db, batch, succeed) == ["parked", "parked", "applied"]
    assert len(INBOX.parked(db)) == 1


def test_messages_parked_without_an_id_are_deduplicated_once_they_have_one(db):
    with pytest.raises(UsageError, match="id_of"):
        Inbox("billing").process(db, event("17"), succeed)
    INBOX.process_many(db, [event("17", place=place) for place in "ab"], succeed)
    fixed = Inbox("billing", id_of=lambda message: f"orders:{message.id}")

    assert fixed.retry_parked(db, succeed) == 1
    assert fixed.parked(db) == []
    assert fixed.process(db, event("17"), succeed) == "duplicate"


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg", "psycopg2"])
def test_commands_list_and_discard(database, db, capsys, monkeypatch, driver):
    monkeypatch.setattr(
        "walferry.cli.database.find_spec", lambda name: name == driver or None
    )

    def command(*words):
        code = program.main(["inbox", *words, "--dsn", uri(database.dsn)])
        return code, capsys.readouterr().out.splitlines()

    an_hour_ago = time.time() - 3601
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: an_hour_ago)
        batch = [event("a1"), event("a2"), event("b1")]
        INBOX.process_many(db, batch, raising(ValueError("no\n\x1b[2Jtotal")))

    code, (first, second, total) = command("parked", "--limit", "2")
    assert (code, second.split()[1], total.split()[0]) == (3, "b1", "3")
    assert r"ValueError: no\n\x1b[2Jtotal" in first
    assert " 1:0" in first
    assert command("parked", "--consumer", "biling") == (2, [])
    assert [
        command("discard", *one.split()[:2])[0] for one in (first, second, first)
    ] == [0, 0, 2]
    assert INBOX.retry_due(db, succeed) == 1
    assert INBOX.process(db, event("a1"), succeed) == "duplicate"
    assert command("parked") == (0, [])
    assert command("parked", "--consumer", "billing") == (0, [])

    batch = [event("c1"), event("c2"), event("d1")]
    INBOX.process_many(db, batch, raising(PermanentError))
    refused = ("biling",), ("billing", "c2"), ("billing", "x")
    assert [command("retry", *words)[0] for words in refused] == [2, 2, 2]
    assert INBOX.retry_due(db, succeed) == 0
    assert command("retry", "billing", "d1")[0] == 0
    assert INBOX.retry_due(db, succeed) == 1
    assert command("retry", "billing")[0] == 0
    assert INBOX.retry_due(db, raising(PermanentError)) == 0
    assert INBOX.retry_due(db, succeed) == 0
    assert command("retry", "billing")[0] == 0
    assert INBOX.retry_due(db, succeed) == 2
    assert command("retry", "billing")[0] == 0


def test_discard_is_recorded_by_a_role_that_cannot_read_the_ids(database, db):
    role = f"{database.database}_operator"
    INBOX.process_many(db, [event("a1"), event("b1")], raising(PermanentError))
    db.execute(
        f"CREATE ROLE {role} LOGIN; GRANT INSERT ON walferry_inbox TO {role};"
        f" GRANT SELECT, DELETE ON walferry_inbox_failed TO {role};"
        " INSERT INTO walferry_inbox VALUES ('billing', 'b1')"  # by another instance
    )
    dsn = psycopg.conninfo.make_conninfo(database.dsn, user=role)

    for name in "a1", "b1":
        assert program.main(["inbox", "discard", "billing", name, "--dsn", dsn]) == 0

    ids = db.execute("SELECT event_id FROM walferry_inbox ORDER BY 1").fetchall()
    assert ids == [("a1",), ("b1",), ("walferry-discarded-a1",)]


def test_command_without_arguments_points_to_the_other_commands(capsys):
    assert program.main([]) == 2

    words = capsys.readouterr().err.split()
    assert words[1] == "walferry"
    assert {"inbox", "cdc", "slots"} <= set(words)
