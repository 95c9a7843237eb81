"""``walferry inbox retire`` deletes all rows of a stopped consumer, and no others."""

import asyncio
import json
import os
import pty
import select
import subprocess
import sys

import psycopg
import pytest

from tests.services.patterns import blocked
from tests.services.transactions import uri
from tests.versions import with_oldest_and_newest
from walferry import Inbox, Message, PermanentError
from walferry.__main__ import main

pytestmark = pytest.mark.postgres
USAGE = 2
NAME = 'it\'s "50%" é'
ROWS = """
SELECT consumer, event_id FROM walferry_inbox
UNION ALL SELECT consumer, 'failed ' || event_id FROM walferry_inbox_failed
UNION ALL SELECT consumer, 'version ' || aggregate FROM walferry_inbox_versions
UNION ALL SELECT CASE WHEN consumer = 'walferry-bookmarks' THEN topic::json ->> 0
    ELSE consumer END, 'offset' FROM walferry_inbox_offsets
"""
PAUSE = "walferry-paused-until"


def event(event_id):
    return Message(headers=(("id", event_id.encode()),), ordered_by=event_id)


def reject(_connection, _event):
    raise PermanentError("no total")


class Retirement:
    """Two consumers whose names begin alike, with all rows but stored events."""

    def __init__(self, source, connection, capsys):
        self.source, self.db, self._capsys = source, connection, capsys
        for name in NAME, f"{NAME}2":
            self.apply("done", name)
            self.park("wrong", name)
            self.run("discard", name, "wrong")
            Inbox(name).failed(connection, event("never redelivered"), "timeout")
            connection.execute(
                "INSERT INTO walferry_inbox_offsets VALUES"
                " ('walferry-bookmarks', %s, 0, 1, 7, 'a 0')",
                [json.dumps([name, "group", "orders"])],
            )
            connection.execute(
                "INSERT INTO walferry_inbox VALUES (%s, 'walferry-loss-behind')", [name]
            )
        self.wait("11 min")
        self.run("pause", NAME, "--for", "24h")

    def apply(self, event_id, name=NAME):
        def apply(connection, _event):
            Inbox(name).expect_version(connection, event_id, 1)

        assert Inbox(name).process(self.db, event(event_id), apply) == "applied"

    def park(self, event_id, name=NAME):
        assert Inbox(name).process(self.db, event(event_id), reject) == "parked"

    def wait(self, time):
        for table, column in ("", "taken_at"), ("_failed", "failed_at"):
            self.db.execute(
                f"UPDATE walferry_inbox{table}"
                f" SET {column} = {column} - interval '{time}'"
            )

    def run(self, *words, code=0):
        ended = main(["inbox", *words, "--dsn", uri(self.source.dsn)])
        out, err = self._capsys.readouterr()
        assert ended == code, out + err
        return out + err

    def retire(self, *options, code=0):
        return self.run("retire", NAME, "--yes", *options, code=code)

    def rows(self, name=NAME):
        return sorted(row for owner, row in self.db.execute(ROWS) if owner == name)


@pytest.fixture
def version():
    return "18"


@pytest.fixture
async def stage(source_of, version, capsys):
    source = await source_of(version)
    await source.execute(Inbox.create_table())
    with psycopg.connect(source.dsn, autocommit=True) as connection:
        yield Retirement(source, connection, capsys)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
@pytest.mark.parametrize("version", with_oldest_and_newest("18"))
def test_every_row_is_deleted_and_no_other(stage, monkeypatch, driver):
    monkeypatch.setattr("walferry.cli.database.find_spec", lambda name: name == driver)
    stage.db.execute(
        "INSERT INTO walferry_inbox SELECT %s, md5(n::text), now() - interval '1 h'"
        " FROM generate_series(1, 10345) AS n",
        [NAME],
    )
    others = stage.rows(f"{NAME}2")

    assert "10347 ids" in stage.retire()

    assert (stage.rows(), stage.rows(f"{NAME}2")) == ([], others)
    assert f"{NAME}2" in stage.retire().replace("\\'", "'")
    stage.run("retire", "walferry-bookmarks", "--force", "--yes")
    assert stage.rows(f"{NAME}2") == others


def test_offset_inbox_is_retired(stage):
    stage.db.execute(
        "INSERT INTO walferry_inbox_offsets VALUES ('search', 'order', 0, 1, 7, '')"
    )

    stage.run("retire", "search", "--yes")

    assert stage.rows("search") == []


@pytest.mark.parametrize("objection", ["stored", "applied", "failed"])
def test_stored_event_or_activity_needs_force(stage, objection):
    if objection == "stored":
        stage.park("new")
        stage.wait("1 h")
    elif objection == "applied":
        stage.apply("new")
    else:
        Inbox(NAME).failed(stage.db, event("new"), "timeout")
    stage.wait("9 min")
    before = stage.rows()

    assert "--force" in stage.retire(code=USAGE)
    assert stage.rows() == before

    stage.retire("--force")
    assert stage.rows() == []


def test_discarding_the_stored_events_ends_the_refusal_at_once(stage):
    stage.park("new")
    stage.retire(code=USAGE)

    stage.run("discard", NAME, "new")

    stage.retire()
    assert stage.rows() == []


def test_without_a_terminal_it_shows_the_rows_and_needs_yes(stage):
    before = stage.rows()
    words = "inbox", "retire", NAME, "--force", "--dsn", stage.source.dsn

    done = subprocess.run(
        [sys.executable, "-m", "walferry", *words],
        input="y\n",
        capture_output=True,
        text=True,
        check=False,
    )

    assert (done.returncode, stage.rows()) == (USAGE, before)
    assert "2 ids" in done.stdout
    assert "--yes" in done.stderr


@pytest.mark.parametrize(
    ("answer", "wakes_up", "code"),
    [(b"y\n", False, 0), (b"\n", False, 1), (b"y\n", True, USAGE)],
)
def test_terminal_is_asked_first(stage, answer, wakes_up, code):
    keyboard, terminal = pty.openpty()
    # The first terminal that a session's leader opens becomes its own.
    program = (
        "import os, sys; from walferry.__main__ import main;"
        " os.open(os.ttyname(2), os.O_RDWR); sys.exit(main())"
    )
    words = "inbox", "retire", NAME, "--dsn", stage.source.dsn

    with subprocess.Popen(
        [sys.executable, "-c", program, *words], stderr=terminal, start_new_session=True
    ) as process:
        shown = b""
        while b"[y/N]" not in shown and select.select([keyboard], [], [], 60)[0]:
            shown += os.read(keyboard, 1000)
        if wakes_up:
            stage.apply("new")
        before = stage.rows()
        os.write(keyboard, answer)
    for end in keyboard, terminal:
        os.close(end)

    assert "done" in before
    assert (process.returncode, stage.rows()) == (code, before if code else [])


def test_interrupted_command_keeps_the_pause_and_can_be_repeated(stage, monkeypatch):
    monkeypatch.setattr("walferry.cli.database._OPTIONS", "-c lock_timeout=100ms")
    with psycopg.connect(stage.source.dsn) as other:
        other.execute("SELECT FROM walferry_inbox_versions FOR UPDATE")
        stage.retire(code=1)

    assert stage.rows() == ["offset", "version done", "walferry-loss-behind", PAUSE]

    stage.retire()
    assert stage.rows() == []


async def test_event_that_is_stored_meanwhile_is_kept_with_the_pause(stage):
    with psycopg.connect(stage.source.dsn) as other:
        other.execute("SELECT FROM walferry_inbox_failed FOR UPDATE")
        command = asyncio.create_task(asyncio.to_thread(stage.retire, code=1))
        await blocked(stage.source)
        stage.park("only copy")
        stage.apply("beside", f"{NAME}2")
    await command

    assert {"failed only copy", PAUSE} <= {*stage.rows()}
