"""Neither a standby nor ``cdc check`` approves a login that could not publish."""

import asyncio

import pytest

from tests.relays.harness import Relay
from tests.servers.kafka import run_as_printed
from tests.waiting import eventually

pytestmark = [pytest.mark.kafka, pytest.mark.slow]

OTHER = "User:somebody-else"
PASSED = (
    "SELECT confirmed_flush_lsn >= %s::pg_lsn FROM pg_replication_slots"
    " WHERE slot_name = %s"
)
SESSION = "SELECT active_pid FROM pg_replication_slots WHERE slot_name = %s"


@pytest.fixture
async def relay(source_of, kafka_security, topics, topic):
    """A relay with a login, which may use whatever has no ACL."""
    await topics.create(f"{topic}.order")
    source = await source_of()
    await source.create_outbox()
    settings = {
        "CDC_NAME": topic.replace(".", "_"),
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka_security.sasl,
        "CDC_KAFKA__SECURITY_PROTOCOL": "SASL_PLAINTEXT",
        "CDC_KAFKA__SASL__USERNAME": kafka_security.user,
        "CDC_KAFKA__SASL__PASSWORD": kafka_security.password,
        "CDC_KAFKA__STATE_TOPIC": f"{topic}-positions",
        "CDC_OUTBOX__TOPIC": f"{topic}.{{aggregatetype}}",
        "CDC_BACKOFF__MAX_S": "1",
    }
    return Relay(source=source, overrides=settings)


@pytest.mark.parametrize("lacking", ["transactional id", "Read"])
async def test_standby_is_ready_only_with_its_acls(
    relay, local_kafka, kafka_security, topics, topic, lacking
):
    source, orders = relay.source, f"{topic}.order"
    if lacking == "Read":
        await topics.allow(orders, f"User:{kafka_security.user}", "Write")
    else:
        name = relay.overrides["CDC_NAME"]
        await topics.allow_transactions(f"walferry-{name}", OTHER)
    async with relay.process(CDC_KAFKA__DELIVERY="at_least_once") as old:
        await old.streaming()
        await source.insert_event("order")
        await topics.read(orders, 1, 60)
        written = await source.value("SELECT pg_current_wal_lsn()::text")
        await eventually(lambda: source.value(PASSED, written, source.slot), 60)
        session = await source.value(SESSION, source.slot)

        async with relay.process() as new:

            async def verdict():
                assert (await new.get("/readyz"))[0] == 200 or "acls.sh" in new.stderr
                return await new.get("/readyz")

            assert (await eventually(verdict, 60))[0] != 200
            remedy = (await new.logged(event="retrying"))["remedy"]
            await asyncio.to_thread(run_as_printed, local_kafka, remedy)
            await new.standing_by(60)
            assert await source.value(SESSION, source.slot) == session

            assert await old.stop() == 0
            await source.insert_event("order")
            await topics.read(orders, 2, 60)


async def test_check_on_an_empty_outbox_tests_the_topics_that_match(
    relay, local_kafka, kafka_security, topics, topic
):
    principal = f"User:{kafka_security.user}"
    await topics.allow(f"{topic}.order", principal, "Write")
    await topics.allow(await topics.create(f"{topic}.theirs"), principal, "Describe")
    await topics.allow(await topics.create(f"{topic}-unrelated"), principal, "Write")
    await relay.output("init", "--yes")

    said = await relay.output("check", code=3)

    await relay.output("check", CDC_KAFKA__DELIVERY="at_least_once")
    await asyncio.to_thread(run_as_printed, local_kafka, said)
    await relay.output("check")
