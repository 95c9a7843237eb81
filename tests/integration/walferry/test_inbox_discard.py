"""After ``walferry inbox discard``, each event is either listed or never applied."""

import asyncio
import os
import pty
import select
import subprocess
import sys
from uuid import uuid4, uuid7

import psycopg
import pytest

from tests.services.patterns import blocked
from tests.services.transactions import uri
from tests.versions import with_oldest_and_newest
from tests.waiting import eventually
from walferry import Inbox, Message, PermanentError, UsageError, emit, hold
from walferry.__main__ import main
from walferry.outbox import create_table

pytestmark = pytest.mark.postgres
USAGE, HAS_APPLIED = 2, 3
INBOX = Inbox("billing")
ROWS = """
SELECT consumer, event_id FROM walferry_inbox
UNION ALL SELECT consumer, event_id FROM walferry_inbox_failed ORDER BY 1, 2
"""
STORED = "SELECT event_id FROM walferry_inbox_failed ORDER BY number"


def new_ids(count):
    return [str(uuid7()) for _ in range(count)]


def event(event_id, key=None, kind="Placed"):
    headers = ("id", event_id.encode()), ("type", kind.encode())
    return Message(headers=headers, ordered_by=key or event_id)


def reject(_connection, _event):
    raise PermanentError("no total")


class Billing:
    """A consumer's database, and its operator."""

    def __init__(self, source, connection, capsys, folder):
        self.source, self.db, self.applied = source, connection, []
        self._capsys, self.file = capsys, folder / "bad.txt"

    def apply(self, _connection, message):
        self.applied.append(message.id)

    def receive(self, *ids, key=None, kind="Placed", handler=None, inbox=INBOX):
        events = [event(one, key, kind) for one in ids]
        return inbox.process_many(self.db, events, handler or self.apply)

    def discard(self, *words, code=0):
        try:
            ended = main(["inbox", "discard", *words, "--dsn", uri(self.source.dsn)])
        except SystemExit as refusal:
            ended = refusal.code
        out, err = self._capsys.readouterr()
        assert ended == code, out + err
        return (out + err).splitlines()

    def discard_file(self, lines, code=0, name="billing"):
        self.file.write_text("\n".join(lines), "utf-8")
        return self.discard(name, "--ids-from", str(self.file), "--yes", code=code)

    def column(self, query):
        return [row[-1] for row in self.db.execute(query)]


@pytest.fixture
def version():
    return "18"


@pytest.fixture
async def billing(source_of, version, capsys, tmp_path):
    source = await source_of(version)
    await source.execute(Inbox.create_table())
    with psycopg.connect(source.dsn, autocommit=True) as connection:
        yield Billing(source, connection, capsys, tmp_path)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
@pytest.mark.parametrize("version", with_oldest_and_newest("18"))
def test_file_stops_stored_and_coming_events_and_lists_the_applied(
    billing, monkeypatch, driver
):
    monkeypatch.setattr("walferry.cli.database.find_spec", lambda name: name == driver)
    done, parked, good, behind, *coming = new_ids(2504)
    billing.receive(done)
    billing.receive(parked, good, behind, key="a", handler=reject)

    for _ in range(2):
        *listed, total = billing.discard_file(
            [done, parked, behind, *coming, done], HAS_APPLIED
        )
        assert (listed, total) == ([done], "1 already applied; 2502 discarded")

    assert billing.column(STORED) == [good]
    INBOX.retry_due(billing.db, billing.apply)
    assert set(billing.receive(parked, behind, *coming)) == {"duplicate"}
    assert billing.applied == [done, good]
    assert INBOX.outcome(billing.db, coming[0]) == "discarded"
    assert billing.receive(coming[0], inbox=Inbox("shipping")) == ["applied"]


def test_several_ids_types_and_files(billing):
    a, b, c, d, held, other, first, second = new_ids(8)
    billing.receive(a, b, other, handler=reject)
    billing.receive(c, d, kind='Paid "é"', handler=reject)
    billing.receive(held, kind="Noted", handler={"*": hold})
    billing.receive(c, kind="Noted", handler=reject, inbox=Inbox("shipping"))
    files = []
    for one in first, second:
        (path := billing.file.with_name(one)).write_text(one)
        files += ["--ids-from", str(path)]

    assert billing.discard("billing", a, b, a) == ["2 discarded"]
    types = "--type", 'Paid "é"', "--type", "Noted"
    assert billing.discard("billing", *types, "-y") == ["3 discarded"]
    assert billing.discard("billing", *files, "-y") == ["2 discarded"]

    assert billing.column(STORED) == [other, c]
    assert set(billing.receive(a, b, c, d, held, first, second)) == {"duplicate"}
    assert billing.discard("billing", "--schema", "public", other) == ["1 discarded"]


def test_stored_event_is_discarded_however_its_id_is_written(billing):
    inbox = Inbox("billing", park_without_id=True)
    inbox.process(billing.db, Message(value=b"stray"), billing.apply)
    [substitute] = billing.column(STORED)

    assert billing.discard_file([substitute, *new_ids(1)]) == ["2 discarded"]
    assert billing.column(STORED) == []


def test_mistakes_change_nothing_and_are_named(billing):
    done, parked, coming = new_ids(3)
    billing.receive(done)
    billing.receive(parked, handler=reject)
    billing.receive("orders:1", inbox=Inbox("legacy"))
    billing.db.execute(
        "INSERT INTO walferry_inbox_offsets VALUES ('search', 'order', 0, 1, 7, '')"
    )
    before = billing.column(ROWS)

    for name, lines, cause in [
        ("biling", [coming], "'billing'"),
        ("billing", [parked, coming.upper()], "line 2"),
        ("billing", [parked, coming[:-1]], done),
        ("legacy", [coming], "id_of"),
        ("legacy", ["orders:2,Placed"], "column"),
        ("legacy", ["walferry-loss-behind"], "line 1"),
        ("search", [coming], "OffsetInbox"),
    ]:
        assert cause in billing.discard_file(lines, USAGE, name)[-1]
    for words, cause in [
        ([parked, coming], coming),
        (["--type", "Placed", "--type", "Plaecd"], "Plaecd"),
        ([parked, "--type", "Placed"], "not allowed"),
        ([], "required"),
    ]:
        assert cause in billing.discard("billing", *words, code=USAGE)[-1]

    assert billing.column(ROWS) == before
    billing.db.execute("DELETE FROM walferry_inbox_offsets")
    billing.receive(done, inbox=Inbox("search"))
    billing.discard_file([coming], name="search")
    billing.discard_file(["orders:2"], name="legacy")


@pytest.mark.parametrize("was_mistaken_before", [False, True])
def test_serial_ids_need_the_prefix_that_the_consumer_adds(
    billing, was_mistaken_before
):
    inbox = Inbox("billing", id_of=lambda message: "orders:" + message.header("id"))
    billing.receive("101", inbox=inbox)
    if was_mistaken_before:  # releases before 0.15.0 accepted such a list
        billing.db.execute(
            "INSERT INTO walferry_inbox"
            " VALUES ('billing', '7'), ('billing', 'walferry-discarded-7')"
        )

    assert "id_of=" in billing.discard_file(["101", "102"], USAGE)[-1]
    billing.discard_file(["orders:101", "orders:102"], HAS_APPLIED)

    assert billing.receive("102", inbox=inbox) == ["duplicate"]


async def test_handler_that_commits_meanwhile_is_listed_at_any_default_level(billing):
    done, running, coming = new_ids(3)
    billing.receive(done)
    billing.db.execute(
        f'ALTER DATABASE "{billing.db.info.dbname}"'
        " SET default_transaction_isolation = 'repeatable read'"
    )

    with psycopg.connect(billing.source.dsn) as handler:
        INBOX.take(handler, running)
        command = asyncio.create_task(
            asyncio.to_thread(billing.discard_file, [running, coming], HAS_APPLIED)
        )
        await blocked(billing.source)

    assert (await command)[:-1] == [running]
    assert billing.receive(coming) == ["duplicate"]


@pytest.mark.parametrize("commits", [True, False])
async def test_running_handler_decides_its_event_and_no_other_is_released(
    billing, monkeypatch, commits
):
    running, *stored = new_ids(1502)
    stored.reverse()  # the key's first event is the first to be recorded
    billing.receive(stored[0], key="a", handler=reject)
    billing.receive(*stored[1:], key="a")
    monkeypatch.setattr("walferry.cli.database._OPTIONS", "-c lock_timeout=1ms")

    with psycopg.connect(billing.source.dsn) as handler:
        INBOX.take(handler, running)
        code = HAS_APPLIED if commits else 0
        command = asyncio.create_task(
            asyncio.to_thread(billing.discard_file, [running, *stored], code)
        )
        await blocked(billing.source)
        assert {INBOX.outcome(billing.db, one) for one in stored[::500]} == {"stored"}
        INBOX.retry_due(billing.db, billing.apply)
        handler.commit() if commits else handler.rollback()

    assert (await command)[:-1] == [running] * commits
    assert (billing.applied, billing.column(STORED)) == ([], [])
    assert billing.receive(running) == ["duplicate"]


async def test_deadlock_with_a_batch_ends_with_a_lock_that_no_batch_can_cross(billing):
    low, middle, high = sorted(str(uuid4()) for _ in range(3))
    billing.receive(str(uuid4()))
    waits_for_table = """
    SELECT count(*) FROM pg_locks
    WHERE relation = 'walferry_inbox'::regclass AND NOT granted AND database = (
        SELECT oid FROM pg_database WHERE datname = current_database()
    )"""

    with (
        psycopg.connect(billing.source.dsn) as batch,
        psycopg.connect(billing.source.dsn) as gate,
    ):
        batch.execute("SET deadlock_timeout = '1h'")  # the command is the victim
        INBOX.take(batch, low)
        INBOX.take(gate, middle)
        command = asyncio.create_task(
            asyncio.to_thread(billing.discard_file, [low, middle, high], HAS_APPLIED)
        )
        await blocked(billing.source)
        taking = asyncio.create_task(asyncio.to_thread(INBOX.take, batch, high))
        await blocked(billing.source, 2)
        gate.rollback()
        assert await taking
        await eventually(lambda: billing.source.value(waits_for_table))

    assert (await command)[:-1] == [low, high]
    assert billing.receive(middle) == ["duplicate"]


def test_discard_after_a_prune_of_the_id_is_not_taken_for_an_effect(billing):
    done, wrong = new_ids(2)
    billing.receive(done)
    billing.discard_file([wrong])
    billing.db.execute("DELETE FROM walferry_inbox WHERE event_id = %s", [wrong])

    billing.discard_file([wrong])

    assert billing.receive(wrong) == ["duplicate"]
    assert INBOX.outcome(billing.db, wrong) == "discarded"


def test_event_that_is_applied_after_a_prune_of_its_id_counts_as_applied(billing):
    done, wrong = new_ids(2)
    billing.receive(done)
    billing.discard_file([wrong])
    billing.db.execute("DELETE FROM walferry_inbox WHERE event_id = %s", [wrong])
    assert INBOX.outcome(billing.db, wrong) == "discarded"

    assert billing.receive(wrong) == ["applied"]

    assert INBOX.outcome(billing.db, wrong) == "applied"
    assert billing.discard_file([wrong], HAS_APPLIED)[:-1] == [wrong]


def test_discard_survives_a_crash_of_a_server_that_commits_hastily(hasty_server):
    done, wrong = new_ids(2)
    with psycopg.connect(dsn := hasty_server.dsn()) as connection:
        INBOX.take(connection, done)
    words = "inbox", "discard", "billing", "--ids-from", "-", "--yes", "--dsn", dsn
    subprocess.run(
        [sys.executable, "-m", "walferry", *words], input=wrong.encode(), check=True
    )

    hasty_server.stop("immediate")
    hasty_server.start()

    with psycopg.connect(dsn) as connection:
        assert not INBOX.take(connection, wrong)


@pytest.mark.parametrize(
    ("answer", "code", "outcome"), [(b"y\n", 0, "discarded"), (b"\n", 1, "stored")]
)
def test_terminal_is_asked_first(billing, answer, code, outcome):
    billing.receive(parked := str(uuid7()), handler=reject)
    keyboard, terminal = pty.openpty()
    # The first terminal that a session's leader opens becomes its own.
    program = (
        "import os, sys; from walferry.__main__ import main;"
        " os.open(os.ttyname(2), os.O_RDWR); sys.exit(main())"
    )
    words = "inbox", "discard", "billing", "--type=Placed", "--dsn", billing.source.dsn

    with subprocess.Popen(
        [sys.executable, "-c", program, *words], stderr=terminal, start_new_session=True
    ) as process:
        shown = b""
        while b"[y/N]" not in shown and select.select([keyboard], [], [], 60)[0]:
            shown += os.read(keyboard, 1000)
        before = INBOX.outcome(billing.db, parked)
        os.write(keyboard, answer)
    for end in keyboard, terminal:
        os.close(end)

    assert (before, process.returncode) == ("stored", code)
    assert INBOX.outcome(billing.db, parked) == outcome


def test_fill_takes_no_discarded_id_for_a_received_event(billing, monkeypatch):
    monkeypatch.setattr("walferry.inbox.filling.unrecordable.PATIENCE_S", 0.1)
    billing.db.execute(create_table())

    def emitted():
        with shop.transaction():
            return str(emit(shop, "order", 1, "Placed", {}))

    def fill():
        selection = {"aggregate_type": "order", "types": ["Placed"], "keys": [1]}
        return INBOX.fill(billing.db, shop, lambda *_: None, **selection)

    with psycopg.connect(billing.source.dsn) as shop:
        billing.receive(str(uuid7()))
        billing.discard_file([emitted()])
        with pytest.raises(UsageError, match="discarded"):
            fill()
        billing.receive(emitted())
        good, wrong = emitted(), emitted()
        billing.discard_file([wrong])
        with pytest.raises(UsageError, match=good):
            fill()
        billing.receive(good)
        assert fill() == 1
