"""``walferry inbox status``, ``pause``, ``resume`` and ``forget`` on the tables."""

import json
import os
import pty
import select
import subprocess
import sys
from datetime import timedelta

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from tests.integration.walferry.test_inbox_parked import event, raising, succeed
from tests.services.transactions import uri
from tests.versions import with_oldest_and_newest
from walferry import Inbox, PermanentError, hold
from walferry.__main__ import main
from walferry.inbox.states import DISCARDED

pytestmark = pytest.mark.postgres
USAGE, PARKED, IDLE, LOSS = 2, 3, 4, 5
HOUR_S = 3600
UUID7 = "lpad(to_hex((date_part('epoch', at) * 1000)::int8), 12, '0') || '7000'"
# Wide rows, so that a few ids fill more blocks than the command reads.
WIDEN = """
ALTER TABLE walferry_inbox ADD filler text, ALTER filler SET STORAGE PLAIN;
INSERT INTO walferry_inbox
SELECT 'other', n, now(), repeat('x', 7000) FROM generate_series(1, 1100) n
"""


class Operator:
    def __init__(self, dsn, connection, capsys, folder):
        self.dsn, self.db, self._capsys, self._folder = dsn, connection, capsys, folder

    def run(self, *words, code=0):
        try:
            ended = main(["inbox", *words, "--dsn", uri(self.dsn)])
        except SystemExit as refusal:
            ended = refusal.code
        out, err = self._capsys.readouterr()
        assert ended == code, out + err
        return out + err

    def status(self, *options, code=0):
        found = json.loads(self.run("status", "--json", *options, code=code))
        return {one["consumer"]: one for one in found["consumers"]}

    def forget(self, *ids, options=(), encoding="utf-8", code=0):
        path = self._folder / "ids.txt"
        path.write_bytes("\r\n".join(ids).encode(encoding))
        words = "forget", "billing", "--ids-from", str(path), "--yes", *options
        return self.run(*words, code=code)

    def applied(self, name="billing", *, ago_s=0, event_id="gen_random_uuid()"):
        self.db.execute(
            f"INSERT INTO walferry_inbox SELECT %s, {event_id}, at"
            " FROM (SELECT now() - %s * interval '1 s') AS time (at)",
            [name, ago_s],
        )

    def process(self, event_id, handler=succeed, name="billing"):
        return Inbox(name).process(self.db, event(event_id), handler)

    def park(self, event_id):
        assert self.process(event_id, raising(PermanentError)) == "parked"

    def discard(self, event_id):
        self.park(event_id)
        self.run("discard", "billing", event_id)


@pytest.fixture
def version():
    return "18"


@pytest.fixture
async def operator(source_of, version, capsys, tmp_path):
    source = await source_of(version)
    await source.execute(Inbox.create_table())
    with psycopg.connect(source.dsn, autocommit=True) as connection:
        yield Operator(source.dsn, connection, capsys, tmp_path)


@pytest.mark.parametrize(
    ("version", "driver"),
    [("18", "asyncpg"), ("18", "psycopg2"), ("18", "psycopg")],
)
def test_commands_work_with_each_driver(operator, monkeypatch, driver):
    monkeypatch.setattr("walferry.cli.database.find_spec", lambda name: name == driver)
    exercise(operator)


@pytest.mark.parametrize("version", with_oldest_and_newest("15"))
def test_commands_work_on_each_postgres(operator):
    exercise(operator)


def exercise(operator):
    operator.applied(ago_s=HOUR_S, event_id="'old'")
    operator.applied("shipping")
    operator.discard("d1")
    operator.park("a1")
    operator.process("a2")
    operator.process("h1", {"*": hold})
    operator.run("pause", "billing", "--for", "1h 30m")

    found = operator.status(code=PARKED)
    assert found["billing"] == {
        "consumer": "billing",
        "last_applied_age_s": pytest.approx(HOUR_S, abs=60),
        "is_exact": True,
        "is_idle": False,
        "retrying": 0,
        "parked": 3,
        "held": 1,
        "waiting": 1,
        "paused_for_s": pytest.approx(1.5 * HOUR_S, abs=60),
        "loss": None,
    }
    assert found["shipping"]["paused_for_s"] == 0
    assert list(operator.status("--consumer", "shipping")) == ["shipping"]
    operator.run("resume", "billing")
    assert operator.status(code=PARKED)["billing"]["paused_for_s"] == 0
    assert operator.forget("old").startswith("1 ")
    assert operator.status(code=PARKED)["billing"]["last_applied_age_s"] is None


def test_idle_time_excludes_a_pause(operator):
    operator.applied(ago_s=HOUR_S)
    operator.applied("shipping")

    found = operator.status("--max-idle", "10m", code=IDLE)
    assert [name for name, one in found.items() if one["is_idle"]] == ["billing"]
    operator.status("--max-idle", "2h")
    operator.status("--max-idle", "1w")
    operator.run("pause", "billing", "--for", "1h")
    operator.status("--max-idle", "10m")
    operator.run("resume", "billing")
    operator.status("--max-idle", "10m")
    operator.db.execute(
        "UPDATE walferry_inbox SET taken_at = taken_at - interval '11m'"
    )
    operator.status("--consumer", "billing", "--max-idle", "10m", code=IDLE)


def test_loss_precedes_idleness_and_both_precede_parked_events(operator):
    """A heartbeat can thus take the code for parked events as a sign of life."""
    operator.applied(ago_s=HOUR_S)
    operator.park("a1")
    operator.status("--max-idle", "2h", code=PARKED)

    operator.status("--max-idle", "10m", code=IDLE)

    operator.applied(event_id="'walferry-loss-behind'")
    operator.status("--max-idle", "2h", code=LOSS)
    operator.status("--max-idle", "10m", code=LOSS)


def test_age_outside_the_last_blocks_is_a_bound_until_max_idle_needs_it(operator):
    operator.applied("billing", event_id=UUID7)
    operator.applied("mailer", event_id="'random-new'")
    operator.db.execute(WIDEN)
    operator.applied("mailer", ago_s=HOUR_S, event_id="'random-old'")

    quick, whole = operator.status(), operator.status("--max-idle", "10m")

    assert quick["billing"]["last_applied_age_s"] < 60
    assert quick["mailer"]["last_applied_age_s"] >= HOUR_S
    assert whole["mailer"]["last_applied_age_s"] < 60
    assert (quick["mailer"]["is_exact"], whole["mailer"]["is_exact"]) == (False, True)


def test_offset_inbox_is_neither_idle_nor_paused(operator):
    operator.db.execute(
        "INSERT INTO walferry_inbox_offsets VALUES ('totals', 'orders', 0, 1, 1, 'a')"
    )
    operator.applied()

    operator.status("--max-idle", "10m")
    operator.run("status", "--consumer", "totals", "--max-idle", "10m", code=USAGE)
    operator.run("pause", "totals", "--for", "1h", code=USAGE)


def test_empty_inbox_is_not_called_active(operator):
    assert operator.status() == {}
    operator.run("status", "--max-idle", "10m", code=USAGE)


@pytest.mark.parametrize(
    "words",
    [
        "status --consumer biling",
        "pause biling --for 1h",
        "resume biling",
        "forget biling --ids-from -",
    ],
)
def test_misspelt_name_is_refused_with_the_known_ones(operator, words):
    operator.applied()

    assert "'billing'" in operator.run(*words.split(), code=USAGE)
    assert list(operator.status()) == ["billing"]


@pytest.mark.parametrize("text", ["2", "0s", "-1h", "25h", "2d", "soon", "1h30", ""])
def test_bad_duration_pauses_nothing(operator, text):
    operator.applied()

    said = operator.run("pause", "billing", f"--for={text}", code=USAGE)

    assert "2h" in said or "24h" in said
    assert operator.status()["billing"]["paused_for_s"] == 0


def test_role_that_cannot_read_gets_a_grant_that_works(operator, topic):
    operator.applied()
    operator.db.execute(f"CREATE ROLE {topic} LOGIN")
    operator.dsn = make_conninfo(operator.dsn, user=topic)

    said = operator.run("status", code=USAGE)
    grant = said[said.index("GRANT") : said.index(" to this")]
    operator.db.execute(f"{grant} TO {topic}")

    assert list(operator.status()) == ["billing"]


def test_pruning_keeps_a_pause(operator):
    operator.applied(ago_s=HOUR_S)
    operator.run("pause", "billing", "--for", "1h")

    assert Inbox("billing").prune(operator.db, keep=timedelta(microseconds=1)) == 1
    assert operator.status()["billing"]["paused_for_s"] > 0


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_only_applied_events_of_that_name_are_forgotten(operator, encoding):
    for name in "billing", "shipping":
        operator.process("a1", name=name)
    operator.process("b1")
    operator.park("p1")
    operator.discard("d1")
    operator.run("pause", "billing", "--for", "1h")
    markers = "walferry-paused-until", f"{DISCARDED}d1"

    said = operator.forget(" a1 ", "a1", "", "p1", "d1", *markers, encoding=encoding)

    assert [line.split()[0] for line in said.splitlines()] == ["1", "1", "1", "2"]
    assert [operator.process(one) for one in ("a1", "a1", "b1", "p1", "d1")] == [
        *("applied", "duplicate", "duplicate", "parked", "duplicate")
    ]
    assert operator.process("a1", name="shipping") == "duplicate"
    assert operator.status(code=PARKED)["billing"]["paused_for_s"] > 0
    operator.forget("d1", options=["--discarded"])
    assert operator.process("d1") == "applied"


def test_forget_takes_arguments_or_several_files(operator, tmp_path):
    files = []
    for one in (ids := ["a1", "b1", "c1", "d1", "e1"]):
        operator.process(one)
        (path := tmp_path / one).write_text(one)
        files += ["--ids-from", str(path)]

    operator.run("forget", "billing", "--yes", code=USAGE)
    operator.run("forget", "billing", "e1", *files, "--yes", code=USAGE)
    operator.run("forget", "billing", "-y", "c1", "d1", "c1")
    operator.run("forget", "billing", *files[:4], "--yes")

    assert [operator.process(one) for one in ids] == [*["applied"] * 4, "duplicate"]


def test_forgetting_covers_every_batch(operator):
    ids = [f"e{number}" for number in range(2500)]
    operator.db.execute(
        "INSERT INTO walferry_inbox SELECT 'billing', unnest(%s::text[])", [ids]
    )

    assert operator.forget(*ids[1:]).startswith("2499 ")
    left = operator.db.execute("SELECT event_id FROM walferry_inbox")
    assert left.fetchall() == [("e0",)]


def test_stale_copy_goes_with_its_id_but_an_only_copy_stays(operator):
    operator.park("a1")
    operator.applied(event_id="'a1'")  # by another instance, at the same time
    operator.discard("d1")
    operator.db.execute("DELETE FROM walferry_inbox WHERE event_id = 'd1'")  # pruned
    operator.park("d1")

    operator.forget("a1", "d1", options=["--discarded"])

    assert [one.event_id for one in Inbox("billing").parked(operator.db)] == ["d1"]


@pytest.mark.parametrize(
    ("text", "encoding"), [(" ", "utf-8"), ("a1", "utf-16"), ("é", "latin-1")]
)
def test_file_without_ids_is_refused(operator, text, encoding):
    operator.process("a1")

    assert "ids.txt" in operator.forget(text, encoding=encoding, code=USAGE)


@pytest.mark.parametrize(
    ("answer", "code", "outcome"), [(b"y\n", 0, "applied"), (b"\n", 1, "duplicate")]
)
def test_terminal_is_asked_although_the_ids_are_piped(operator, answer, code, outcome):
    operator.process("a1")
    keyboard, terminal = pty.openpty()
    # The first terminal that a session's leader opens becomes its own.
    program = (
        "import os, sys; from walferry.__main__ import main;"
        " os.open(os.ttyname(2), os.O_RDWR); sys.exit(main())"
    )
    words = ["inbox", "forget", "billing", "--ids-from", "-", "--dsn", operator.dsn]

    with subprocess.Popen(
        [sys.executable, "-c", program, *words],
        stdin=subprocess.PIPE,
        stderr=terminal,
        start_new_session=True,
    ) as process:
        process.stdin.write(b"a1\n")
        process.stdin.close()
        shown = b""
        while b"[y/N]" not in shown and select.select([keyboard], [], [], 60)[0]:
            shown += os.read(keyboard, 1000)
        before = operator.process("a1")
        os.write(keyboard, answer)
    for end in keyboard, terminal:
        os.close(end)

    assert shown.startswith(b"1 ")
    assert (before, process.returncode) == ("duplicate", code)
    assert operator.process("a1") == outcome
