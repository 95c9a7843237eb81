"""Runs one history: a relay, two consumers, live traffic, and one fault after another.

Each fault meets busy consumers, and a few keys whose events fail. Afterwards all other
keys must catch up; only then is the failure fixed. The events that fail throughout are
fixed at the very end, which shows that they were kept. Last, the broker loses an event,
and `cdc audit --inbox` must agree with the checker.

With ``park_key=False``, an operator keeps retrying the parked events, which compete
with their keys' new ones. Nothing may deadlock.
"""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import threading
import time
from contextlib import (
    AsyncExitStack,
    asynccontextmanager,
    closing,
    redirect_stderr,
    redirect_stdout,
)
from io import StringIO
from pathlib import Path
from random import Random

from psycopg.sql import SQL

from cdc.errors import ExitCode
from tests.brokers.base import TIMEOUT_S
from tests.brokers.kafka import PARTITIONS
from tests.histories import consumer as program
from tests.histories.checker import (
    HANDLED_TYPES,
    Effect,
    lost_updates,
    missing,
    violations,
)
from tests.histories.filling import Filling
from tests.histories.history import BUG, NEW_TYPE, Traffic
from tests.relays.harness import Relay
from tests.relays.process import UNCLEAN
from tests.servers.postgres import Source
from tests.servers.postgres_copies import base_backup
from tests.servers.postgres_template import TemplatePostgres
from tests.waiting import eventually
from walferry import Inbox
from walferry import __main__ as command_line

_ROOT = Path(__file__).parents[2]
_PATIENCE_S = 120
_BURST = 60
_SLOW_S = 0.3
_LIVE_PER_FAULT = 300
_POSTGRES = {
    "fsync": "off",
    "max_connections": "200",
    # As the manual advises: this releases the locks of a frozen consumer.
    "idle_in_transaction_session_timeout": f"{2 * TIMEOUT_S}s",
}
# The row of a duplicate would violate the primary key.
_INSERT = SQL("""
DELETE FROM outbox WHERE id = {};
INSERT INTO outbox (id, aggregateid, type, payload, aggregatetype)
VALUES ({}, {}, {}, {}, {})""")
_WHO_HAS = """
SELECT min(process) FROM (
    SELECT process FROM effect WHERE id = %s
    UNION ALL
    SELECT substr(application_name, 37) FROM pg_stat_activity
    WHERE starts_with(application_name, %s)
) AS found"""
# With park_key=False, only these may be overtaken.
_NOTE_PARKED = """
CREATE FUNCTION note_parked() RETURNS trigger LANGUAGE plpgsql
AS $$ BEGIN INSERT INTO passable VALUES (NEW.event_id); RETURN NULL; END $$;
CREATE TRIGGER note_parked AFTER INSERT OR UPDATE OF is_parked ON walferry_inbox_failed
FOR EACH ROW WHEN (NEW.is_parked AND NEW.attempts > 0) EXECUTE FUNCTION note_parked()
"""
_ARE_RECORDED = """
SELECT %s::text[] <@ ARRAY(
    SELECT event_id FROM walferry_inbox
    UNION ALL SELECT event_id FROM walferry_inbox_failed
)"""
_BOOKMARKS = """
SELECT count(*), sum(last_offset) FILTER (WHERE topic::json ->> 2 = %s)
FROM walferry_inbox_offsets
"""
_DEADLOCK = "deadlock detected"
_REDIRECTING = threading.Lock()


class Failure(Exception):
    """The consumers have broken a promise."""


class Process:
    """One start of a consumer, whose output goes to a file."""

    def __init__(self, options, environment, logs):
        self.name, self._log = options["name"], logs / f"{options['name']}.log"
        self._library, self._is_ending = environment["PYTHONPATH"], False
        command = [sys.executable, "-P", program.__file__, json.dumps(options)]
        with self._log.open("wb") as log:
            self._popen = subprocess.Popen(
                command, env=environment, stdout=log, stderr=log
            )
        self.signal = self._popen.send_signal

    async def running(self):
        def has_begun():
            self.require_no_exit()
            return f"{program.RUNNING}{self._library}" in self._log.read_text()

        await eventually(
            has_begun, _PATIENCE_S, what=f"{self.name} runs {self._library}"
        )

    def require_no_exit(self):
        if not self._is_ending and self._popen.poll() is not None:
            self._fail(f"has exited by itself, with {self._popen.returncode}")

    def paused_loops(self):
        log = self._log.read_text()
        return log.count("is paused by an operator") - log.count("' resumes")

    def waiting_loops(self):
        log = self._log.read_text()
        return log.count("' waits: ") - log.count("goes on after the loss")

    def require_no_deadlock(self):
        if _DEADLOCK in self._log.read_text():
            self._fail("has met a deadlock")

    async def stop(self):
        self.require_no_exit()
        self._is_ending = True
        self.signal(signal.SIGTERM)
        try:
            code = await asyncio.to_thread(self._popen.wait, _PATIENCE_S)
        except subprocess.TimeoutExpired:
            self._fail("does not stop")
        if code or any(words in self._log.read_text() for words in UNCLEAN):
            self._fail(f"has stopped uncleanly, with {code}")

    def kill(self):
        self._is_ending = True
        self._popen.kill()
        self._popen.wait()

    def _fail(self, what):
        raise Failure(f"{self.name} {what}:\n{self._log.read_text()[-3000:]}")


class Run(AsyncExitStack):
    """A history in progress. Each name in ``History.faults`` is a method."""

    def __init__(self, history, shared, logs):
        super().__init__()
        self._history, self._shared, self._logs = history, shared, logs
        self._chance = Random(history.seed)  # noqa: S311 - faults, not secrets
        self._traffic = Traffic(
            history.seed, history.sources, park_key=history.park_key
        )
        self._broker = shared.kind()
        self._sources = [f"{self._broker.name}s{n}" for n in range(history.sources)]
        self._sending, self._live_until = asyncio.Lock(), 0
        self._sent, self._fixed = [], set()
        self._current, self._processes, self._effects = {}, [], []

    async def play(self):
        """Return how many events each process has applied, or raise Failure."""
        self._note("setting up")
        await self._set_up()
        await asyncio.gather(self._start(0), self._start(1))
        halfway = len(self._history.faults) // 2
        async with self._live_traffic(), self._impatient_operator():
            for number, fault in enumerate(self._history.faults):
                self._note(fault)
                self._cause = f"failure {number}"
                self._live_until = len(self._sent) + _LIVE_PER_FAULT
                await self._send(self._traffic.failing(BUG))
                await self._send(self._traffic.failing(self._cause))
                if self._history.has_new_types:
                    await self._send(self._traffic.of_new_types())
                await getattr(self, fault)()
                await self._catch_up()
                if self._history.has_new_types and number == halfway:
                    await self._deploy_new_types()
                await self._fix(self._cause)
        self._note("the last fixes")
        await self._catch_up()
        await self._fix(BUG)
        await self._catch_up()
        await asyncio.gather(*(one.stop() for one in self._current.values()))
        await self._missing(self._sent)  # a late duplicate would show now
        query = "SELECT process, count(*) FROM effect GROUP BY process ORDER BY process"
        applied = await self._shop.fetch(query)
        await self._lose_an_event()
        await self._audit()
        return {row["process"]: row["count"] for row in applied}

    async def kill(self):
        victim = await self._busy()
        self._current[victim].kill()
        await self._start(victim)

    async def freeze(self):
        """Let the other one take over; the victim then resumes its old messages."""
        victim = self._current[await self._busy()]
        victim.signal(signal.SIGSTOP)
        await self._catch_up()
        await self._busy()
        victim.signal(signal.SIGCONT)

    async def rolling_update(self):
        for place in self._chance.sample([0, 1], 2):
            old = self._current[place]
            await self._start(place)
            await self._busy()
            await old.stop()

    async def racing_retries(self):
        """Fix the hot key's failure, and keep sending while its stored events drain."""
        cause = f"{self._cause}, on the hot key"
        events = self._traffic.hot(1, cause=cause, error="python")
        events += self._traffic.hot(20)
        await self._send(events)
        await self._until_stored(events if self._history.park_key else events[:1])
        await self._fix(cause)
        for _ in range(25):
            await self._send(self._traffic.hot(4))
            await asyncio.sleep(0.1)

    async def restart_broker(self):
        async with self._broker.disrupted():
            await self._busy()
            await self._broker.restart(is_crash=self._chance.random() < 0.5)

    async def cut_broker_connections(self):
        """Let the consumer reconnect while a handler of the old connection runs."""
        await self._busy(slow_s=1.5)
        await self._broker.proxy.drop_connections()

    async def fail_over(self):
        replica = await self._broker.add_replica()
        await self._busy()
        await self._broker.swap_roles(replica)
        await self._busy()

    async def lose_node(self):
        async with self._broker.disrupted():
            await self._busy()
            async with self._broker.node_down():
                await self._busy()
                await self._catch_up()

    async def cut_database_connections(self):
        await self._busy()
        await self._shop.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE datname = current_database() AND pid <> pg_backend_pid()"
        )

    async def database_outage(self):
        await self._busy()
        async with self._database_down():
            await asyncio.sleep(self._broker.outage_s)

    async def stop_during_outage(self):
        victim = await self._busy()
        async with self._database_down():
            await self._current[victim].stop()
            await self._start(victim)

    async def lossy_failover(self):
        """Lose acknowledged events. No later one may be applied before their repair."""
        applied = "SELECT count(*) FROM effect WHERE id = ANY (%s)"

        async def are_lost_applied():
            return await self._shop.value(applied, _ids(lost)) == len(lost)

        await self._prepare_to_lose()
        server = self._shop.server
        with closing(await asyncio.to_thread(base_backup, server)) as standby:
            lost = self._traffic.unrelated(3)
            if self._broker.rewinds:
                await self._acknowledge_more(lost)
            else:
                await self._send(lost)
            await eventually(are_lost_applied, _PATIENCE_S)
            await self._shop.disconnect()
            await asyncio.to_thread(_replace_data, server, standby)
        self._effects, later = [], self._traffic.unrelated(3)
        await self._send([*later, *self._traffic.events(_BURST)])
        await eventually(self._are_all_waiting, _PATIENCE_S, what="all are waiting")
        if count := await self._shop.value(applied, _ids(later)):
            raise Failure(f"{count} later events were applied after the loss")
        if self._broker.rewinds:
            await self._operate("rewind", program.INBOX)
            return
        (path := self._logs / "lost.txt").write_text("\n".join(_ids(lost)))
        await self._commands.succeeds("replay", "--ids-from", str(path))
        await self._operate("rewind", program.INBOX, "--accept-loss")

    async def _prepare_to_lose(self):
        """Wait until what a backup lacks can be repaired in each key's order."""

        async def has_bookmarks():
            [found] = await self._shop.fetch(_BOOKMARKS, "")
            return found["count"] == PARTITIONS * self._history.sources

        if self._broker.rewinds:
            await self._busy()
            await eventually(has_bookmarks, _PATIENCE_S)
            return
        # A replay comes after newer events, so only those of unused keys may be lost.
        self._live_until = 0
        await self._send(self._traffic.events(1))
        ids = _ids(one for one in self._sent if one.type in HANDLED_TYPES)
        await eventually(lambda: self._shop.value(_ARE_RECORDED, ids), _PATIENCE_S)

    async def _acknowledge_more(self, events):
        """Send events among others, until Kafka is ahead of the present bookmarks."""
        topic = self._broker.queues[0]
        [before] = await self._shop.fetch(_BOOKMARKS, topic)
        await self._send(events)

        async def is_ahead():
            offsets = await asyncio.to_thread(self._broker.acknowledged, topic)
            return offsets > before["sum"]

        await eventually(is_ahead, _PATIENCE_S)
        await self._busy()

    def _are_all_waiting(self):
        self._require_no_exit()
        sources = self._history.sources
        return all(one.waiting_loops() == sources for one in self._current.values())

    async def dependency_outage(self):
        """Let every event fail for a while."""
        await self._busy()
        await self._shop.execute("INSERT INTO dependency_outage DEFAULT VALUES")
        await asyncio.sleep(3)
        await self._shop.execute("DELETE FROM dependency_outage")
        await self._retry_parked()

    async def pause(self):
        """Kill a paused consumer, perhaps in a database outage, and start it again."""
        victim = await self._busy()
        await self._operate("pause", program.INBOX, "--for", "1h")
        await eventually(self._are_all_paused, _PATIENCE_S, what="all are paused")
        before = await self._shop.value("SELECT count(*) FROM effect")
        await self._send(self._traffic.events(_BURST))
        await self._fix(self._cause)
        self._current[victim].kill()
        if self._chance.random() < 0.5:
            async with self._database_down():
                await self._start(victim)
        else:
            await self._start(victim)
        await eventually(self._are_all_paused, _PATIENCE_S, what="all are paused")
        ends_itself = self._chance.random() < 0.5
        await asyncio.sleep(2)
        if more := await self._shop.value("SELECT count(*) FROM effect") - before:
            raise Failure(f"{more} events were applied during a pause")
        ending = ("pause", "--for", "1s") if ends_itself else ("resume",)
        await self._operate(*ending, program.INBOX)

    def _are_all_paused(self):
        self._require_no_exit()
        sources = self._history.sources
        return all(one.paused_loops() == sources for one in self._current.values())

    async def _operate(self, *words):
        command = ["inbox", *words, "--dsn", self._shop.dsn]
        if errors := await asyncio.to_thread(_run_quietly, command):
            raise Failure(f"walferry inbox {words[0]} has failed: {errors}")

    async def take_turns(self):
        """Leave each consumer alone with failing events that the other has stored."""
        for storing, retrying in (0, 1), (1, 0):
            cause = f"{self._cause}, stored by {storing}"
            await self._current[retrying].stop()
            events = self._traffic.failing(cause)
            await self._send(events)
            await self._until_stored(one for one in events if "cause" in one.payload)
            await self._current[storing].stop()
            await self._start(retrying)
            await self._fix(cause)
            await self._catch_up()
            await self._start(storing)

    async def fill(self):
        """Keep filling a few keys, while their events arrive and a consumer dies."""
        filling = Filling(self._orders.dsn, self._shop.dsn, self._sources[0])
        async with _repeating(lambda: self._send(filling.events()), pause_s=0.2):
            await self._busy()
            await filling.fill(is_caught_up=False)
            async with _repeating(filling.fill, pause_s=0.3):
                await self.kill()
                await self._busy()

    async def _deploy_new_types(self):
        """Release the held events without a command, while more of them arrive."""
        self._note("deploying the new types")
        await self._until_stored(one for one in self._sent if one.type == "Refunded")
        self._fixed.add(NEW_TYPE)
        for place in 0, 1:
            old = self._current[place]
            await self._start(place)
            await self._send(self._traffic.of_new_types())
            await self._busy()
            await old.stop()
        await self._catch_up()

    async def _lose_an_event(self):
        """Remove an event from the broker, and let a consumer apply the next one."""
        self._note("losing an event")
        lost, later = self._traffic.unrelated(2)
        await self._send([lost])
        written = await self._orders.value("SELECT pg_current_wal_lsn()::text")
        is_published = "SELECT confirmed_flush_lsn >= %s FROM pg_replication_slots"
        await eventually(lambda: self._orders.value(is_published, written), _PATIENCE_S)
        await self._broker.purge(self._broker.queues[lost.source])
        await self._send([later])
        await self._start(1)
        is_applied = "SELECT count(*) FROM effect WHERE id = %s"
        await eventually(lambda: self._shop.value(is_applied, later.id), _PATIENCE_S)
        await self._current[1].stop()
        if [effect.id for effect in await self._missing(self._sent)] != [lost.id]:
            raise Failure(f"the checker does not miss just {lost.id}")

    async def _audit(self):
        self._note("auditing")
        command = ["audit", "--inbox", self._shop.dsn, "--consumer", program.INBOX]
        command += ["--grace", "0s", "--json"]
        sent = {event.type for event in self._sent}
        command += [f"--type={name}" for name in HANDLED_TYPES if name in sent]

        async def audit():
            code, out, err = await self._commands.cdc(*command)
            if code not in (0, ExitCode.FINDINGS):
                raise Failure(f"the audit has failed: {err}")
            report = json.loads(out)
            # The relay's stored position shows a delivery only after a moment.
            return not report["counts"]["undelivered"] and report

        report = await eventually(audit, _PATIENCE_S)
        absent = [effect.id for effect in await self._missing(self._sent)]
        counts = {name: count for name, count in report["counts"].items() if count}
        expected = {"applied": len(self._effects), "not_recorded": len(absent)}
        if counts != expected or report["ids"]["not_recorded"] != absent:
            raise Failure(f"the checker has {expected}, {absent}; the audit: {report}")

    async def _set_up(self):
        await self.enter_async_context(self._shared.used())
        self._orders, self._shop = await self._database(), await self._database()
        await self._shop.execute(f"{await self._inbox_tables()}; {program.TABLES}")
        await self._shop.execute("CREATE TABLE passable (id text)")
        if not self._history.park_key:
            await self._shop.execute(_NOTE_PARKED)
        await self.enter_async_context(self._broker)
        await self._broker.open_queues(self._shared, self._sources)
        settings = {"CDC_NAME": self._broker.name, **self._broker.settings}
        settings |= {"CDC_BACKOFF__MAX_S": "1", "CDC_STATUS_INTERVAL_S": "1"}
        relay = self._commands = Relay(source=self._orders, overrides=settings)
        await relay.succeeds("init", "--yes")
        self._relay = await self.enter_async_context(relay.process(with_http=False))
        log = self._logs / "relay.log"
        self.callback(lambda: log.write_text(self._relay.stderr))

    async def _inbox_tables(self):
        """Return those of the oldest release, as before an upgrade."""
        releases = [one.release for one in self._history.consumers if one.release]
        if not releases:
            return Inbox.create_table()
        return await asyncio.to_thread(
            subprocess.check_output,
            [sys.executable, "-P", "-m", "walferry", "inbox", "sql"],
            env=self._environment(min(releases)),
            text=True,
        )

    async def _database(self):
        server = self.enter_context(closing(TemplatePostgres("18", settings=_POSTGRES)))
        await asyncio.to_thread(server.start)
        database = await Source(server, "18", "pgoutput").__aenter__()
        self.push_async_callback(database.disconnect)
        return database

    def _environment(self, release):
        library = self._logs / release if release else _ROOT
        if not library.exists():
            path = _ROOT / "tests/released" / release / "library.tar.gz"
            with tarfile.open(path) as archive:
                archive.extraction_filter = getattr(tarfile, "data_filter", None)
                archive.extractall(library)  # noqa: S202 - our own archive
        own = {"PATH": os.environ["PATH"], "PYTHONPATH": str(library)}
        return own | self._broker.environment

    async def _start(self, place):
        consumer, number = self._history.consumers[place], len(self._processes)
        options = consumer._asdict() | {
            "name": f"consumer-{place}-process-{number}",
            "number": number,
            "attempts": self._history.attempts,
            "park_key": self._history.park_key,
            "knows_new_types": NEW_TYPE in self._fixed,
            "dsn": self._shop.dsn,
            "broker": self._broker.sink,
            "address": self._broker.address,
            "queues": self._broker.queues,
            "timeout_s": TIMEOUT_S,
        }
        process = Process(options, self._environment(consumer.release), self._logs)
        self.callback(process.kill)
        self._processes.append(process)
        self._current[place] = process
        await process.running()
        self._note(f"{process.name} runs")

    def _live_traffic(self):
        async def write():
            # The limit keeps the backlog small on a slow machine.
            if len(self._sent) < self._live_until:
                await self._send(self._traffic.events(2))

        return _repeating(write, pause_s=0.1)

    @asynccontextmanager
    async def _impatient_operator(self):
        if self._history.park_key:  # a parked event is then its key's only one to retry
            yield
            return
        await self._send(self._traffic.failing_slowly())
        async with _repeating(self._retry_parked, pause_s=0.5):
            yield
        for process in self._processes:
            process.require_no_deadlock()

    async def _send(self, events):
        """Commit the events in one round trip, which a busy machine makes slow."""
        statements = []
        for event in events:
            source = self._sources[event.source]
            row = *event[:3], json.dumps(event.payload), source
            statements.append(_INSERT.format(event.id, *row))
        async with self._sending:
            connection = await self._orders.open()
            self._sent += events
            await connection.execute(SQL(";").join(statements))

    async def _busy(self, slow_s=_SLOW_S):
        """Send a burst, and return the place of the consumer that has its slow event.

        That event is still in flight, unless the machine is very busy. With several
        workers, later ones have finished.
        """
        events = self._traffic.events
        before, slow = events(_BURST // 4), self._traffic.slow(slow_s)
        await self._send([*before, *slow, *events(_BURST - len(before))])

        async def has_begun():
            await asyncio.sleep(_SLOW_S / 4)
            self._require_no_exit()
            return await self._shop.value(_WHO_HAS, slow[0].id, slow[0].id)

        try:
            name = await eventually(has_begun, _PATIENCE_S)
        except AssertionError:
            await self._catch_up()  # this says which effects are missing
            name = await has_begun()
        self._note(f"{name} is busy")
        return int(name.split("-")[1])

    async def _until_stored(self, events):
        query = "SELECT %s::text[] <@ array_agg(event_id) FROM walferry_inbox_failed"
        ids = [event.id for event in events]
        await eventually(lambda: self._shop.value(query, ids), _PATIENCE_S, what=query)

    @asynccontextmanager
    async def _database_down(self):
        server, mode = self._shop.server, self._chance.choice(["fast", "immediate"])
        await self._shop.disconnect()
        await asyncio.to_thread(server.stop, mode)
        self._note(f"the database is down ({mode})")
        await self._send(self._traffic.events(_BURST))
        yield
        await asyncio.to_thread(server.start)
        self._note("the database is back")

    async def _fix(self, cause):
        self._fixed.add(cause)
        await self._shop.execute("INSERT INTO fixed VALUES (%s)", cause)
        await self._retry_parked()

    async def _retry_parked(self, *event_id):
        """Act as an operator, without whom a PermanentError is never retried."""
        command = ["inbox", "retry", program.INBOX, *event_id, "--dsn", self._shop.dsn]
        # Other errors are expected: the database may be down, or a consumer frozen.
        if _DEADLOCK in (errors := await asyncio.to_thread(_run_quietly, command)):
            raise Failure(f"the operator's retry has failed: {errors}")

    async def _catch_up(self):
        """Wait for the effects of all events so far, as long as there is progress."""
        sent, count, since = list(self._sent), None, time.monotonic()
        while absent := await self._missing(sent):
            if len(absent) != count:
                count, since = len(absent), time.monotonic()
            if time.monotonic() - since > _PATIENCE_S:
                await self._note_stored()
                raise Failure(f"{count} effects are missing, such as {absent[:3]}")
            if time.monotonic() - since > 10:
                # An attempt may have begun before the fix, and been parked after it.
                for one in absent:
                    if one.payload.get("error") == "permanent":
                        await self._retry_parked(one.id)
            await asyncio.sleep(0.25)
        self._note(f"caught up with {len(sent)} events")

    async def _missing(self, sent):
        self._require_no_exit()
        rows = []
        if await self._shop.value("SELECT count(*) FROM effect") != len(self._effects):
            query = "SELECT id, key, payload, source, balance FROM effect ORDER BY n"
            rows = await self._shop.fetch(query)
        # After the effects, so that it includes each event that one of them has passed.
        passable = set(
            await self._shop.value("SELECT ARRAY(SELECT DISTINCT id FROM passable)")
        )
        if rows:
            balances = [(row["key"], row["id"], row.pop("balance")) for row in rows]
            self._effects = [Effect(**row) for row in rows]
            wrong = violations(self._sent, self._effects, self._fixed, passable)
            if wrong := wrong + lost_updates(balances):
                await self._note_stored()
                raise Failure(str(wrong))
        return missing(sent, self._effects, self._fixed, passable)

    def _require_no_exit(self):
        if not self._relay.is_running:
            raise RuntimeError(f"the relay has exited:\n{self._relay.stderr}")
        for process in self._processes:
            process.require_no_exit()

    async def _note_stored(self):
        """Keep what helps to explain a failure."""
        for table in ("effect ORDER BY n", "walferry_inbox_failed ORDER BY number"):
            rows = await self._shop.fetch(f"SELECT * FROM {table}")
            path = self._logs / f"{table.split()[0]}.txt"
            path.write_text("".join(f"{row}\n" for row in rows))
        (self._logs / "sent.txt").write_text("".join(f"{one}\n" for one in self._sent))

    def _note(self, text):
        with (self._logs / "history.log").open("a") as log:
            log.write(f"{time.strftime('%X')} {text}\n")


@asynccontextmanager
async def _repeating(action, pause_s):
    is_over = False

    async def repeat():
        while not is_over:
            await action()
            await asyncio.sleep(pause_s)

    task = asyncio.create_task(repeat())
    try:
        yield
    finally:
        is_over = True
        await task


def _ids(events):
    return [event.id for event in events]


def _replace_data(server, copy):
    """Crash a server, and start it from a copy, as a failover behind one address."""
    server.stop("immediate")
    shutil.rmtree(server.data_dir)
    copy.data_dir.rename(server.data_dir)
    server.set()
    server.start()


def _run_quietly(command):
    """Return what the command has written to stderr."""
    errors = StringIO()
    with _REDIRECTING, redirect_stdout(StringIO()), redirect_stderr(errors):
        command_line.main(command)
    return errors.getvalue()


async def play(history, shared, logs):
    """Run a history, with its logs in an empty folder; see :meth:`Run.play`."""
    async with Run(history, shared, logs) as run:
        try:
            return await run.play()
        except Exception as error:
            steps = (logs / "history.log").read_text()
            error.add_note(f"{shared.kind.__name__}, {history}\n{steps}logs: {logs}")
            raise
