"""Only a task that is sent directly contacts a Redis result backend."""

import threading
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from celery import chain, group
from celery.backends.redis import RedisBackend, ResultConsumer
from celery.result import ResultSet

from cdc.local import LocalRedis
from tests.services.echo_shop import close_backend
from tests.services.shop import OUTBOX, make_app
from walferry import UsageError
from walferry.celery import tasks_in

pytestmark = [pytest.mark.postgres, pytest.mark.redis]


@pytest.fixture
def redis():
    with LocalRedis() as server:
        yield server


@pytest.fixture
def app(redis):
    with make_app(redis.url, amqp=OUTBOX, backend=redis.url) as made:
        made.conf.result_backend_transport_options = {
            "retry_policy": {"max_retries": 0}
        }
        yield made
        close_backend(made)


@pytest.fixture
def connection(database):
    with psycopg.connect(database.dsn) as opened:
        yield opened


def test_tasks_and_chains_are_stored_in_an_outage(app, redis, connection):
    ship = app.tasks["shop.ship"]
    ship.delay("an earlier request", 0)
    redis.stop()

    with tasks_in(connection):
        for number in range(3):  # the first write to a closed socket succeeds
            ship.apply_async(("ignored", number), ignore_result=True)
            single = ship.delay("single", number)
            last = chain(ship.si("first", number), ship.si("last", number))()
    assert connection.execute("SELECT count(*) FROM outbox").fetchone() == (9,)

    redis.start()
    app.backend.store_result(single.id, "before get()", "SUCCESS")
    assert single.get(timeout=30) == "before get()"

    def finish(*_):
        app.backend.store_result(last.id, "later", "SUCCESS")

    assert last.get(timeout=30, on_interval=finish) == "later"


def test_direct_task_reports_progress_from_before_get(app, connection):
    ship, seen = app.tasks["shop.ship"], []
    stored = ship.apply_async(("stored", 1), outbox=connection)
    ignored = ship.apply_async(("ignored", 1), ignore_result=True)
    direct = ship.delay("direct", 1)
    keys = [app.backend.get_key_for_task(sent.id) for sent in (stored, ignored, direct)]
    assert app.backend.result_consumer.subscribed_to == {keys[-1]}

    def finish(meta):
        seen.append(meta["status"])
        app.backend.store_result(direct.id, 7, "SUCCESS")

    app.backend.result_consumer.drain_events(timeout=30)  # Redis confirms it
    app.backend.store_result(direct.id, None, "PROGRESS")

    assert direct.get(timeout=30, on_message=finish) == 7
    assert seen == ["PROGRESS", "SUCCESS"]
    assert not app.backend.result_consumer.subscribed_to


@pytest.mark.parametrize("has_finished", [True, False])
def test_then_calls_back_for_a_stored_task(app, connection, has_finished):
    sent, seen = app.send_task("mail", outbox=connection), []
    consumer = app.backend.result_consumer

    if has_finished:
        app.backend.store_result(sent.id, 7, "SUCCESS")
    sent.then(lambda result: seen.append(result.result))
    sent.then(lambda result: seen.append(result.state))
    assert not seen
    if not has_finished:
        consumer.drain_events(timeout=30)
        app.backend.store_result(sent.id, 7, "SUCCESS")
    list(consumer.drain_events_until(sent.on_ready, timeout=10))

    assert seen == [7, "SUCCESS"]
    assert not consumer.subscribed_to


def test_forget_keeps_an_earlier_result_from_a_reused_id(app, connection):
    consumer, seen = app.backend.result_consumer, []
    app.backend.store_result("report", "earlier", "SUCCESS")

    app.AsyncResult("report").forget()
    sent = app.send_task("mail", task_id="report", outbox=connection)
    sent.then(lambda result: seen.append(result.result))
    consumer.drain_events(timeout=30)
    assert not seen

    app.backend.store_result("report", "later", "SUCCESS")
    list(consumer.drain_events_until(sent.on_ready, timeout=10))
    assert seen == ["later"]


def test_result_set_of_finished_tasks_completes(app, connection):
    sent, seen = [app.send_task("mail", outbox=connection) for _ in range(3)], []
    for number, result in enumerate(sent):
        app.backend.store_result(result.id, number, "SUCCESS")

    results = ResultSet(sent, app=app)
    results.then(lambda *_: seen.append("all"))

    assert results.get(timeout=10) == [0, 1, 2]
    assert seen == ["all"]


def test_each_drain_delivers_one_missed_result_in_order(app, connection):
    sent, seen = [app.send_task("mail", outbox=connection) for _ in range(8)], []
    for result in sent:
        app.backend.store_result(result.id, None, "SUCCESS")
        result.then(seen.append)

    for count in range(1, len(sent) + 1):
        app.backend.result_consumer.drain_events(timeout=30)
        assert seen == sent[:count]


def test_subscription_precedes_the_drainer(app, connection, monkeypatch):
    """Under gevent, a drainer that starts without a subscription sleeps a second."""
    sent, seen = app.send_task("mail", outbox=connection), []
    consumer = app.backend.result_consumer
    monkeypatch.setattr(
        consumer.drainer, "start", lambda: seen.extend(consumer.subscribed_to)
    )

    sent.then(print)

    assert seen == [app.backend.get_key_for_task(sent.id)]


def test_sending_reads_no_result(app, connection):
    ship = app.tasks["shop.ship"]

    with tasks_in(connection):
        ship.delay("stored", 1)
        group(ship.si("member", number) for number in range(3))()
    ship.delay("direct", 1).then(print)

    commands = app.backend.client.info("commandstats")
    assert not commands.keys() & {"cmdstat_get", "cmdstat_mget"}


def test_threads_that_share_a_backend_keep_their_own_subscriptions(app, connection):
    app.conf.result_backend_thread_safe = True
    both, subscribe = threading.Barrier(2, timeout=30), app.amqp.send_task_message

    def send_together(*arguments, **options):
        both.wait()
        return subscribe(*arguments, **options)

    app.amqp.send_task_message = send_together
    backend = app.backend
    with ThreadPoolExecutor(1) as thread:
        stored = thread.submit(app.send_task, "stored", outbox=connection)
        direct = app.send_task("direct")

        assert stored.result().id != direct.id
    assert backend.result_consumer.subscribed_to == {
        backend.get_key_for_task(direct.id)
    }


@pytest.mark.parametrize("is_direct", [True, False])
def test_rpc_backend_still_declares_its_reply_queue(connection, is_direct):
    with make_app("memory://", amqp=OUTBOX, backend="rpc://") as app:
        app.send_task("mail", outbox=False if is_direct else connection)

        with app.connection_for_read() as broker:
            assert broker.default_channel.queue_declare(app.backend.oid, passive=True)


@pytest.mark.parametrize(
    ("owner", "name"), [(RedisBackend, "on_task_call"), (ResultConsumer, "cancel_for")]
)
def test_celery_without_a_private_method_is_reported(app, monkeypatch, owner, name):
    monkeypatch.delattr(owner, name)

    with pytest.raises(UsageError, match=name):
        app.send_task("mail")


def test_celery_without_the_set_of_subscriptions_is_reported(app):
    del app.backend.result_consumer.subscribed_to

    with pytest.raises(UsageError, match="subscribed_to"):
        app.send_task("mail")
