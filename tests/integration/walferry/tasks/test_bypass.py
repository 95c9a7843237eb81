"""Inside ``tasks_in()``, a task cannot bypass an outbox that could store it."""

import gc
import socket
import subprocess
import sys
from pathlib import Path

import dramatiq
import psycopg
import pytest
from celery import Celery, group
from celery.app.trace import trace_task
from dramatiq.brokers.rabbitmq import RabbitmqBroker
from dramatiq.brokers.stub import StubBroker
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import Session

from tests.integration.walferry.tasks.test_stores_all import queued
from tests.services.shop import OUTBOX, make_app
from walferry import UsageError
from walferry.celery import tasks_in
from walferry.dramatiq import OutboxBroker

pytestmark = [
    pytest.mark.postgres,
    # Dramatiq itself uses it.
    pytest.mark.filterwarnings("ignore:BlockingConnection is deprecated"),
]

WITHOUT_OUTBOX_APP = """
import sys, psycopg
from celery import Celery
from walferry.celery import tasks_in

with psycopg.connect(sys.argv[1]) as connection, tasks_in(connection):
    Celery("shop", broker="memory://").send_task("mail")
"""
FROM_ANOTHER_THREAD = """
import sys, psycopg
from concurrent.futures import ThreadPoolExecutor
from celery import Celery, current_app, shared_task
from walferry.celery import tasks_in

app = Celery("shop", broker="memory://shop", amqp="walferry.celery:OutboxAMQP")

@shared_task
def mail():
    pass

def request():
    current_app.conf.broker_url = "memory://fallback"
    with psycopg.connect(sys.argv[1]) as connection, tasks_in(connection):
        mail.delay()

try:
    ThreadPoolExecutor().submit(request).result()
finally:
    app.set_default()
    ThreadPoolExecutor().submit(request).result()
"""


@pytest.fixture
def connection(database):
    with psycopg.connect(database.dsn) as connection:
        yield connection


def refused():
    return pytest.raises(UsageError, match="outbox=False")


@pytest.mark.parametrize(
    ("program", "remedy", "stored"),
    [(WITHOUT_OUTBOX_APP, "amqp=", 0), (FROM_ANOTHER_THREAD, "set_default()", 1)],
    ids=["without_outbox_app", "fallback_app"],
)
def test_forgotten_setup_raises(database, connection, program, remedy, stored):
    command = [sys.executable, "-c", program, database.dsn]

    done = subprocess.run(
        command, capture_output=True, text=True, timeout=60, check=False
    )

    error = done.stderr.splitlines()[-1]
    assert "UsageError" in error, done.stderr
    assert remedy in error
    assert connection.execute("SELECT count(*) FROM outbox").fetchone() == (stored,)


def test_app_for_the_same_broker_raises(connection, topic):
    with make_app("memory://", amqp=OUTBOX), make_app("memory://", topic) as plain:
        ship = plain.tasks["shop.ship"]
        ship.delay("outside", 1)
        with refused():
            ship.apply_async(("named", 1), outbox=connection)
        with tasks_in(connection):
            ship.apply_async(("direct", 1), outbox=False)
            for canvas in (
                ship.s("a", 1),
                group(ship.s("a", 1)),
                ship.s("a", 1) | ship.s(1),
            ):
                with refused():
                    canvas.delay()

        assert queued(plain) == 2


def test_same_broker_may_be_spelled_differently(connection):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        with (
            make_app(f"redis://127.0.0.1:{port}/0", amqp=OUTBOX),
            make_app(f"redis://:secret@localhost:{port}") as plain,
            tasks_in(connection),
            refused(),
        ):
            plain.send_task("mail", retry=False)


def test_local_development_on_sqlite_needs_no_outbox(topic):
    with (
        make_app("memory://", amqp=OUTBOX),
        make_app("memory://", topic) as plain,
        Session(create_engine("sqlite://", poolclass=NullPool)) as session,
        tasks_in(session),
    ):
        plain.send_task("mail")

        assert queued(plain) == 1


def test_task_for_another_broker_is_sent(connection, topic):
    with (
        make_app("memory://", amqp=OUTBOX),
        make_app(f"memory://{topic}", topic) as other,
        make_app("memory://", topic) as plain,
        tasks_in(connection),
    ):
        other.send_task("reindex")
        plain.send_task("reindex", connection=other.connection_for_write())

        assert queued(other) == 2


def test_tasks_for_another_broker_leave_no_files_open(connection, topic):
    """Each Redis transport has a poller, which only the garbage collector closes."""
    with (
        make_app("redis://127.0.0.1:1", amqp=OUTBOX),
        make_app(f"memory://{topic}", topic) as other,
        tasks_in(connection),
    ):
        other.send_task("reindex")
        gc.disable()
        try:
            before = len(list(Path("/dev/fd").iterdir()))
            for _ in range(20):
                other.send_task("reindex")

            assert len(list(Path("/dev/fd").iterdir())) <= before
        finally:
            gc.enable()


def test_option_may_be_named_app(topic):
    with make_app("memory://", topic) as plain:
        plain.send_task("mail", app="billing")

        assert queued(plain) == 1


def test_worker_without_the_outbox_still_retries(connection, topic):
    with (
        make_app("memory://", amqp=OUTBOX),
        Celery("worker", broker="memory://", set_as_current=False) as worker,
    ):
        worker.conf.task_default_queue = topic

        @worker.task(bind=True, shared=False)
        def flaky(self):
            with tasks_in(connection):
                self.retry(countdown=0)

        trace_task(flaky, "id", (), {}, {"id": "id"}, app=worker)

        assert queued(worker) == 1


@pytest.mark.rabbitmq
def test_dramatiq_follows_the_same_rules(connection, rabbitmq, topic):
    plain, stub = RabbitmqBroker(url=rabbitmq.url, confirm_delivery=True), StubBroker()
    ship = dramatiq.actor(broker=plain, actor_name="ship", queue_name=topic)(print)
    ours = OutboxBroker(url=rabbitmq.url)
    try:
        ship.send("outside")
        with tasks_in(connection):
            ship.send_with_options(outbox=False)
            dramatiq.actor(broker=stub, actor_name="ship")(print).send()
            with refused():
                ship.send()
            with refused():
                dramatiq.group([ship.message()], broker=plain).run()

        assert plain.get_queue_message_counts(topic)[0] == 2
    finally:
        plain.close()
        ours.close()


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_dramatiq_broker_may_serve_another_address(database, rabbitmq, topic):
    program = """
import sys, dramatiq, psycopg, pytest
from dramatiq.brokers.rabbitmq import RabbitmqBroker
from walferry.dramatiq import OutboxBroker, tasks_in

dsn, url, queue = sys.argv[1:]
ship = dramatiq.actor(broker=RabbitmqBroker(url=url), queue_name=queue)(print)
with psycopg.connect(dsn) as connection, tasks_in(connection):
    with pytest.raises(ValueError, match="OutboxBroker"):
        ship.send()
    ours = OutboxBroker(url=url + "/another_virtual_host")
    ship.send()
"""
    command = [sys.executable, "-c", program, database.dsn, rabbitmq.url, topic]

    subprocess.run(command, check=True, timeout=60)
