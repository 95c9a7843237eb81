"""A small production: leader and standby, retention, writers, a consumer and alerts."""

import asyncio
import contextlib
import os
import re
import shlex
import time
from collections import defaultdict

from cdc.local import PortLease
from cdc.local.ports import LOOPBACK
from tests.ordinary import manual
from tests.ordinary.application import Application
from tests.ordinary.consumers import TOPIC_RETENTION_S
from tests.ordinary.database import PATIENCE_S, Database, wait
from tests.ordinary.on_call import ALARMS, OnCall
from tests.ordinary.prometheus import Prometheus
from tests.relays.process import RelayProcess, one_leads, program

_PAGES = 'alertstate="firing",severity="critical"'
_TICKETS = 'alertstate="firing",severity="warning"'
# At least once, the events since the stored position may be repeated. It is stored
# every three seconds, and its horizon is sampled every two.
_UNSTORED_S = 10


def _cause(page):
    return re.sub(r"\d", "", page["detail"] + page["remedy"])


class Shop(contextlib.AsyncExitStack):
    """Wrap each event in ``routine`` or ``incident``, which make the assertions.

    Prometheus must notice each incident, and so must a webhook with a heartbeat. With
    WALFERRY_TEST_NO_PROMETHEUS=1, there are only the latter.

    Args:
        consumer: determines the sink.
        folder: for the password file, and each relay's temporary files.
        version: of Postgres.
        speedup: divides the times of the alert rules, and the relay's that feed them.
        settings: for the relays, in addition to those of every shop.

    """

    def __init__(self, consumer, folder, *, version="18", speedup=6, settings=None):
        super().__init__()
        self.consumer = consumer
        self.database = self.enter_context(Database(version))
        self.application = Application(self.database, consumer.topic)
        self.password_file = folder / "password"
        self.password_file.write_text("first\n")
        self.relays = dict.fromkeys(
            self.enter_context(PortLease()).port for _ in range(2)
        )
        self._folder = folder
        self.on_call = self.enter_context(OnCall(speedup).serving())
        self.prometheus = None
        if not os.environ.get("WALFERRY_TEST_NO_PROMETHEUS"):
            self.prometheus = Prometheus(self.relays, speedup)
            self.callback(self.prometheus.close)
        # An outage of this length pages, so no routine event may resemble one.
        self.paging_s = 240 / speedup
        long_wait = f"{300 // speedup}s:{1800 // speedup}s"
        self.settings = {
            "CDC_POSTGRES__DSN": self.database.dsn("relay"),
            "CDC_POSTGRES__PASSWORD_FILE": str(self.password_file),
            "CDC_OUTBOX__TOPIC": "{aggregatetype}",
            "CDC_RETENTION__KEEP_S": "2",
            "CDC_RETENTION__INTERVAL_S": "1",
            "CDC_ALARMS__INTERVAL_S": str(10 / speedup),
            "CDC_BACKOFF__MAX_S": str(10 / speedup),
            "CDC_POLLING__BACKLOG_AGE": long_wait,
            "CDC_ALARMS__INACTIVE": long_wait,
            "CDC_ALARMS__NO_PROGRESS": long_wait,
            **self.on_call.settings,
            **(settings or {}),
        }
        self.polls = self.settings.get("CDC_SOURCE") == "polling"
        self._started = []
        self._checked = 0
        self._reconciled = set()

    async def open(self, *schema):
        """Set everything up, after the application has run these statements."""
        if self.prometheus:
            await asyncio.to_thread(self.prometheus.start)
        await self.enter_async_context(self.consumer)
        await self.consumer.open()
        self.settings |= self.consumer.settings
        await self.database.create()
        await self.application.create_tables()
        for statement in schema:
            await self.database.sql(statement, user="app")
        await self.run("cdc init --yes", user="app")
        await self._create_role()
        self.callback(self._print_logs)
        await self.start_relays()
        await self.leader()
        self.application.start()
        self.push_async_callback(self.application.stop)
        await self._is_calm()

    async def _create_role(self):
        """Grant what docs/production.md lists for the features in use, and no more."""
        grants = ["SELECT, UPDATE, DELETE ON outbox"]
        if self.polls:
            grants += ["SELECT, INSERT, UPDATE, DELETE ON walferry_poll"]
        if not self.consumer.is_exactly_once:
            grants += ["SELECT, INSERT, UPDATE ON walferry_position"]
            grants += ["SELECT, INSERT, DELETE ON walferry_parked"]
        replication = "" if self.polls else "REPLICATION"
        await self.database.sql(
            f"CREATE ROLE relay LOGIN {replication} PASSWORD 'first'",
            *(f"GRANT {grant} TO relay" for grant in grants),
        )

    async def run(self, command, *, user="relay", code=0):
        """Run ``cdc`` or ``slots``, check its exit code, and return its output."""
        name, *arguments = shlex.split(command, comments=True)
        dsn = self.database.dsn(user)
        settings = self.settings | {"CDC_POSTGRES__DSN": dsn}
        found, out, err = await program(f"{name}.cli", arguments, settings, PATIENCE_S)
        assert found == code, f"{command} ends with {found}:\n{out}{err}"
        return out + err

    async def follow(self, heading, *actions):
        """Carry out a procedure of the manual; ``actions`` are its steps in prose.

        Return the commands that changed something.
        """
        actions, changes = list(actions), []
        for commands in manual.steps(heading):
            if not commands:
                await actions.pop(0)()
            for command in commands:
                if command == "cdc status":  # an operator repeats it
                    await wait(lambda: self.run("cdc status"), "the relay is healthy")
                else:
                    changes.append(command)
                    await self.run(command)
        assert not actions
        return changes

    async def start_relays(self):
        for port in self.relays:
            await self.start_relay(port)

    async def start_relay(self, port):
        host = self._folder / str(port)
        host.mkdir(exist_ok=True)
        own = {"CDC_HTTP__LISTEN": f"{LOOPBACK}:{port}", "TMPDIR": str(host)}
        relay = self.relays[port] = RelayProcess(self.settings | own)
        relay.port = port
        self._started.append(await self.enter_async_context(relay))

    async def leader(self):
        return await one_leads(*self.relays.values(), deadline_s=PATIENCE_S)

    async def rolling_update(self, **settings):
        self.settings |= settings
        leader = await self.leader()
        for relay in sorted(self.relays.values(), key=lambda one: one is leader):
            assert await relay.stop() == 0
            await self.start_relay(relay.port)
            await self.leader()

    async def add_standby_with_slot(self):
        """Let Postgres synchronize the slot, and check the copy, as the manual says."""
        heading, database = "Postgres 17 and later", self.database
        awaited = "synchronized_standby_slots"
        names = awaited, "sync_replication_slots", "hot_standby_feedback"
        settings = {name: manual.setting(heading, name) for name in names}
        await database.add_standby(**settings)
        database.primary.set(**{awaited: settings[awaited]})
        database.primary.reload()
        await database.until(
            "SELECT synced AND NOT temporary FROM pg_replication_slots",
            database.standby,
        )
        standby = f"host={LOOPBACK} port={database.standby.port} user=relay"
        for command in manual.commands(manual.section(heading)):
            await self.run(re.sub(r"host=db\d", standby, command))

    async def expire_topic(self):
        """Expire old records, as soon as there are some whose rows are still kept."""
        query = (
            "SELECT id::text FROM outbox"
            f" WHERE created_at < now() - interval '{TOPIC_RETENTION_S} s'"
        )

        async def old_rows():
            ids = await self.database.sql(query)
            return set(ids) if len(ids) > 20 else None

        await self.consumer.expire(await wait(old_rows, "the outbox has old rows"))

    @contextlib.asynccontextmanager
    async def routine(self):
        """Assert that the block pages nobody, and leaves everything as it should be."""
        began = time.time()
        yield
        await self._recovers(began)
        assert not self.on_call.raised("critical", since=began)
        assert not self.on_call.missed_heartbeats(since=began)
        if self.prometheus:
            assert not await self.prometheus.alerts(_PAGES, since=began)

    @contextlib.asynccontextmanager
    async def incident(self):
        """The block breaks something, waits for an alert, and repairs it."""
        began = time.time()
        yield
        await self._recovers(began)
        pages = self.on_call.raised("critical", since=began)
        warnings = self.on_call.raised("warning", since=began)
        assert pages or warnings or self.on_call.missed_heartbeats(since=began)
        # One alarm, though hosts that cannot reach each other each send it.
        assert len({page["alarm"] for page in pages}) <= 1, pages
        first = [page for page in pages if page["was"] != "critical"]
        assert len(first) <= len(self.relays), pages
        # The others are updates, and each must have a new cause or remedy.
        assert len(pages) <= len(self.relays) * len(set(map(_cause, pages))), pages
        assert all(one["remedy"] and one["runbook"] for one in pages + warnings)
        if self.prometheus:
            assert await self.prometheus.alerts('alertstate="firing"', since=began)

    async def pages(self, name, remedy=""):
        """Wait for an alert, and for its alarm, whose text must include ``remedy``."""
        await self._fires(name, _PAGES)
        await self._is_sent(ALARMS[name], "critical")

        async def has_remedy():  # the cause may have changed since the first message
            return remedy in self.on_call.raised("critical", since=0)[-1]["text"]

        await wait(has_remedy, f"the last message says {remedy!r}")
        if ALARMS[name] == "consumer":
            await self._heartbeats_stop()

    async def is_found_dead(self):
        await self._fires("WalferryNoLeader", _PAGES)
        await self._heartbeats_stop()

    async def opens_ticket(self, name):
        await self._fires(name, _TICKETS)
        await self._is_sent(ALARMS[name], "warning")

    async def _is_sent(self, alarm, level):
        async def is_open():
            return alarm in self.on_call.open(level)

        await wait(is_open, f"the webhook has {alarm}")

    async def _heartbeats_stop(self):
        async def are_missed():
            return self.on_call.missed_heartbeats(since=self.on_call.heartbeats[-1])

        await wait(are_missed, "the heartbeats stop")

    async def _fires(self, name, labels):
        async def is_firing():
            firing = await self.prometheus.alerts(labels)
            assert name in firing, firing
            return True

        if self.prometheus:
            await wait(is_firing, f"{name} fires")

    async def delivers(self):
        """Wait for the events that have been committed so far."""
        committed = await self.application.committed()

        async def have_arrived():
            missing = committed - {one.id for one in await self.consumer.records()}
            assert not missing, f"{len(missing)} of {len(committed)} are missing"
            return True

        await wait(have_arrived, "all events arrive")

    async def commits_events(self, more=10):
        """Wait until the application has committed some more events."""
        await self.database.until("SELECT true")
        (count,) = await self.database.sql("SELECT count(*) FROM ledger")
        await self.database.until(f"SELECT count(*) > {count + more} FROM ledger")

    async def reconcile(self):
        """Make the consumer forget the events that a failover has lost."""
        received = {one.id for one in await self.consumer.records()}
        self._reconciled = received - await self.application.committed()
        assert self._reconciled

    async def _recovers(self, began):
        await self.commits_events()
        (ended,) = await self.database.sql("SELECT now()::text")
        await self.delivers()
        if self.settings["CDC_RETENTION__KEEP_S"] != "1h":
            await self.database.until(
                f"SELECT count(*) = 0 FROM outbox WHERE created_at < '{ended}'"
            )
        await self._check_records(began)
        await self._is_calm()
        await self.run("cdc status")
        if self.consumer.is_exactly_once:
            assert "Inconclusive" not in await self.run("cdc audit")

    async def _check_records(self, began):
        """No event is invented, out of order, or repeated beyond the guarantee."""
        received = await self.consumer.records()
        records = [one for one in received if one.id not in self._reconciled]
        first, versions, repeated = {}, defaultdict(list), []
        for index, record in enumerate(records):
            if record.id not in first:
                first[record.id] = record
                versions[record.order].append(record.version)
            elif self.consumer.is_exactly_once or (
                index >= self._checked and first[record.id].at < began - _UNSTORED_S
            ):
                repeated.append(record)
        self._checked = len(records)
        assert not repeated
        assert not first.keys() - await self.application.committed()
        assert all(seen == sorted(seen) for seen in versions.values())

    async def _is_calm(self):
        """Wait for a heartbeat and two healthy relays, with no alarm or alert."""
        heartbeats = len(self.on_call.heartbeats)

        async def is_calm():
            assert len(self.on_call.heartbeats) > heartbeats
            assert not self.on_call.open("critical")
            if not self.prometheus:
                statuses = [await relay.status() for relay in self.relays.values()]
                return all(status["healthy"] for status in statuses)
            alarms = await self.prometheus.query("walferry_slot_alarm == 1")
            assert not alarms, [one["alarm"] for one in alarms]
            alerts = await self.prometheus.alerts()
            assert not alerts, alerts
            return await self.prometheus.query(
                "sum(walferry_healthy) == 2 and sum(walferry_leader) == 1"
            )

        await self.leader()
        await wait(is_calm, "monitoring is green")

    def _print_logs(self):
        """Pytest shows this if the test fails."""
        lines = [
            (line.get("timestamp", ""), relay.port, line)
            for relay in self._started
            for line in relay.log
            if line.get("event") != "pruned"
        ]
        for _, port, line in sorted(lines, key=lambda one: one[0]):
            print(port, *line.values())  # noqa: T201
        for body in self.on_call.bodies:
            print("webhook", body["at"], body["text"])  # noqa: T201
