"""Dramatiq's messages belong to the transaction, as Celery's tasks do."""

import json
lazy from collections.abc import Iterator

import dramatiq
import pytest
from dramatiq.common import dq_name

from tests.services.transactions import opened
from tests.waiting import eventually
from walferry import NoTransaction
from walferry.dramatiq import OutboxBroker, tasks_in
lazy from cdc.local import LocalRabbitmq
lazy from tests.servers.postgres import Source

pytestmark = [
    pytest.mark.postgres,
    pytest.mark.rabbitmq,
    # Dramatiq itself uses it.
    pytest.mark.filterwarnings("ignore:BlockingConnection is deprecated"),
]


@pytest.fixture
def broker(rabbitmq: LocalRabbitmq) -> Iterator[OutboxBroker]:
    made = OutboxBroker(url=rabbitmq.url)
    yield made
    made.close()


async def test_message_is_sent_if_its_transaction_commits(
    database: Source, broker: OutboxBroker, topic: str
) -> None:
    ship = dramatiq.actor(broker=broker, actor_name="ship", queue_name=topic)(print)

    async def fail() -> None:
        async with opened("Django", database.dsn):
            ship.send(1)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await fail()
    async with opened("SQLAlchemy session", database.dsn) as session:
        with tasks_in(session):
            sent = ship.send_with_options(args=(2,), delay=5_000, broker_priority=1)
            ship.send(3)

    rows = await database.fetch("SELECT * FROM outbox ORDER BY id")
    messages = [row["headers"]["amqp.message"] for row in rows]
    assert [json.loads(row["payload"])["args"] for row in rows] == [[2], [3]]
    assert (rows[0]["aggregatetype"], rows[0]["type"]) == ("amqp.message", "ship")
    assert rows[0]["aggregateid"] == sent.message_id
    assert [one["routing_key"] for one in messages] == [dq_name(topic), topic]
    assert messages[0]["properties"] == {"delivery_mode": 2, "priority": 1}


async def test_message_outside_a_transaction_goes_to_the_broker(
    database: Source, broker: OutboxBroker, topic: str
) -> None:
    ship = dramatiq.actor(broker=broker, actor_name="ship", queue_name=topic)(print)
    async with opened("Django", database.dsn, begin=False):
        ship.send(1)
    assert broker.get_queue_message_counts(topic)[0] == 1
    assert await database.value("SELECT count(*) FROM outbox") == 0


async def test_strict_broker_needs_a_transaction_or_the_outbox_option(
    database, rabbitmq, topic
) -> None:
    broker = OutboxBroker(url=rabbitmq.url, strict=True)
    ship = dramatiq.actor(broker=broker, actor_name="ship", queue_name=topic)(print)

    with pytest.raises(NoTransaction, match="outbox=False"):
        ship.send(1)
    ship.send_with_options(outbox=False)
    async with opened("psycopg", database.dsn) as connection:
        ship.send_with_options(outbox=connection)

    assert broker.get_queue_message_counts(topic)[0] == 1
    assert (
        json.loads(await database.value("SELECT payload FROM outbox"))["options"] == {}
    )
    broker.close()


async def test_retries_work_although_strict_mode_requires_a_transaction(
    rabbitmq, topic
) -> None:
    broker = OutboxBroker(url=rabbitmq.url, strict=True)
    attempts = []

    @dramatiq.actor(broker=broker, queue_name=topic, max_retries=1, min_backoff=10)
    def ship():
        try:
            ship.send()
        except NoTransaction as error:
            attempts.append(error)
            raise

    worker = dramatiq.Worker(broker, worker_threads=1, worker_timeout=100)
    ship.send_with_options(outbox=False)
    worker.start()
    try:
        await eventually(lambda: len(attempts) == 2, what="the retry")
    finally:
        worker.stop()
        broker.close()
