"""``cdc init --queue`` says what it has created, and what it cannot."""

import pytest

from cdc.local.aws import aws_environment
from cdc.local.ports import PortLease
from tests.relays.harness import Relay

pytestmark = pytest.mark.postgres

SINGLE, COMPETING = "--single-active-consumer", "--competing-consumers"


@pytest.fixture
async def relay(source_of, rabbitmq, topic):
    settings = {
        "CDC_SINK": "rabbitmq",
        "CDC_RABBITMQ__URL": rabbitmq.url,
        "CDC_RABBITMQ__EXCHANGE": topic,
    }
    return Relay(source=await source_of(), overrides=settings)


@pytest.mark.rabbitmq
async def test_new_queue_has_a_single_active_consumer(relay, topic):
    assert COMPETING in await relay.succeeds("init", "--queue", topic)

    checked = await relay.succeeds("check", "--queue", topic)
    assert "has a single active consumer" in checked


@pytest.mark.rabbitmq
async def test_existing_queue_with_competing_consumers_needs_a_new_one(relay, topic):
    await relay.succeeds("init", "--queue", topic, COMPETING)
    assert "reorder" in await relay.succeeds("init", "--queue", topic)
    assert "reorder" not in await relay.succeeds("init", "--queue", topic, COMPETING)

    code, _, error = await relay.cdc("init", "--queue", topic, SINGLE)

    assert code
    await relay.follow(error.rpartition(";")[0])
    checked = await relay.succeeds("check", "--queue", f"{topic}-ordered")
    assert "has a single active consumer" in checked


@pytest.mark.rabbitmq
async def test_queue_is_reported_although_postgres_then_fails(relay, topic):
    await relay.source.execute(
        "CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql"
        " AS 'BEGIN RAISE insufficient_privilege; END';"
        " CREATE EVENT TRIGGER refuse ON ddl_command_start"
        " WHEN TAG IN ('CREATE PUBLICATION') EXECUTE FUNCTION refuse()"
    )

    code, said, _ = await relay.cdc("init", "--queue", topic)

    assert code
    assert f"queue {topic} created" in said


@pytest.mark.parametrize("queue", [(), ("--queue", "orders.fifo")])
async def test_single_active_consumer_needs_a_rabbitmq_queue(source_of, queue):
    relay = Relay(source=await source_of(), overrides={"CDC_SINK": "sqs"})

    with PortLease() as unused:
        nowhere = aws_environment(f"http://127.0.0.1:{unused.port}")
        code, said, error = await relay.cdc("init", *queue, SINGLE, **nowhere)

    changes = [line for line in said.splitlines() if not line.startswith("Database:")]
    assert (code, changes) == (2, [])
    assert SINGLE in error
