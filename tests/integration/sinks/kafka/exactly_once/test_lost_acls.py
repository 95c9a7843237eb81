"""A relay waits for a lost ACL if, and only if, it has delivered exactly once."""

import asyncio
import json
from dataclasses import replace

import pytest
from pydantic import SecretStr

from cdc.check_result import Status
from cdc.errors import CdcError, Disposition, disposition
from cdc.fallbacks import Fallback
from cdc.sinks.kafka.sink import KafkaSink
from tests.integration.sinks.kafka.events import batch, options, values
from tests.integration.sinks.kafka.exactly_once.relay import (
    RELAY,
    Relay,
    event,
    publish,
)
from tests.servers.kafka import run_as_printed
from tests.waiting import eventually

pytestmark = pytest.mark.kafka

OTHER = "User:somebody-else"
ACCEPT_DUPLICATES = "CDC_KAFKA__DELIVERY=at_least_once"


@pytest.fixture
def principal(kafka_security):
    return f"User:{kafka_security.user}"


@pytest.fixture
def transactional_id(topic):
    return f"walferry-{topic}"


@pytest.fixture
async def new_process(kafka_security, topics, topic, principal, transactional_id):
    """Return a factory for runs of a relay that may write and read ``topic``."""
    await topics.create(topic)
    await topics.allow(topic, principal, "Write", "Read")
    settings = options(
        kafka_security.sasl,
        state_topic=f"{topic}.positions",
        security_protocol="SASL_PLAINTEXT",
        sasl_username=kafka_security.user,
        sasl_password=SecretStr(kafka_security.password),
    )

    def create():
        relay = Relay(settings)
        relay.sink = KafkaSink(settings, transactional_id)  # ACLs outlive a test
        return relay

    await create().sink.positions.make()
    return create


async def rewrite_state(relay, *, appends_once, **offsets):
    """Change the stored offsets record; a member that is None is removed."""
    async with relay.sink.positions as positions:
        stored = await positions.read(RELAY)
        members = json.loads(positions.offsets.document()) | offsets
        document = json.dumps({k: v for k, v in members.items() if v is not None})
        positions.offsets.document = document.encode
        position = replace(positions.position, appends_once=appends_once)
        await positions.write(stored._replace(document=position.document()))


async def test_relay_waits_for_its_transactional_id_and_repeats_nothing(
    new_process, local_kafka, topics, topic, transactional_id
):
    sent, new = event(topic, 100), event(topic, 200)
    assert await publish(new_process(), sent)
    await topics.allow_transactions(transactional_id, OTHER)

    with pytest.raises(CdcError, match=transactional_id) as waiting:
        await publish(new_process(), sent, new)

    assert disposition(waiting.value, has_streamed=False) is Disposition.RETRY
    assert ACCEPT_DUPLICATES in waiting.value.hint
    await asyncio.to_thread(run_as_printed, local_kafka, waiting.value.hint)
    assert await publish(new_process(), sent, new)
    assert values(await topics.read_to_end(topic)) == [b"100", b"200"]


async def test_topic_that_was_read_back_waits_for_read_while_a_new_one_falls_back(
    new_process, local_kafka, topics, topic, principal
):
    sent = event(topic, 100)
    assert await publish(new_process(), sent)
    await topics.forbid(topic, principal, "Read")
    added = await topics.create(f"{topic}.added")
    await topics.allow(added, principal, "Write")
    assert not await publish(new_process(), event(added, 150))

    async with new_process().leading() as sink:
        held = await sink.publish(batch([sent, event(topic, 200)]))
        await (await sink.publish(batch(event(added, 300))))
        assert sink.active_fallbacks == {Fallback.AT_LEAST_ONCE}
        await eventually(lambda: ACCEPT_DUPLICATES in "".join(sink.troubles))

        (trouble,) = sink.troubles
        await asyncio.to_thread(run_as_printed, local_kafka, trouble)
        await asyncio.wait_for(held, 60)

    assert values(await topics.read_to_end(topic)) == [b"100", b"200"]
    assert values(await topics.read_to_end(added)) == [b"150", b"300"]


async def test_relay_that_could_never_read_falls_back_without_its_transactional_id(
    new_process, topics, topic, principal, transactional_id
):
    await topics.forbid(topic, principal, "Read")
    assert not await publish(new_process(), event(topic, 100))
    await topics.allow_transactions(transactional_id, OTHER)

    assert not await publish(new_process(), event(topic, 200))

    assert values(await topics.read_to_end(topic)) == [b"100", b"200"]


@pytest.mark.parametrize("appends_once", [True, False])
async def test_state_of_an_earlier_release_keeps_its_guarantee(
    new_process, topics, topic, principal, appends_once
):
    assert await publish(new_process(), event(topic, 100))
    await rewrite_state(new_process(), appends_once=appends_once, unread=None)
    await topics.forbid(topic, principal, "Read")

    async with new_process().leading() as sink:
        delivery = await sink.publish(batch(event(topic, 200)))
        await eventually(
            lambda: delivery.done() or ACCEPT_DUPLICATES in "".join(sink.troubles)
        )
        assert sink.appends_once == appends_once != delivery.done()


async def test_relay_falls_back_on_a_mirror_that_lacks_the_acl(
    new_process, topics, topic, transactional_id
):
    assert await publish(new_process(), event(topic, 100))
    await rewrite_state(new_process(), appends_once=True, cluster_id="another")
    await topics.allow_transactions(transactional_id, OTHER)

    assert not await publish(new_process(), event(topic, 200))


async def problems(relay, name, constant_topics=()):
    results = await relay.sink.check(constant_topics)
    return [
        result
        for result in results
        if result.status is Status.FAILURE
        or (result.name == name and result.status is Status.WARNING)
    ]


@pytest.fixture
def named_process(new_process, topic, monkeypatch):
    """Store the position under the name that a check derives from the client id."""
    monkeypatch.setattr(f"{Relay.__module__}.RELAY", topic)
    return new_process


@pytest.mark.parametrize("has_read_back", [True, False])
async def test_check_fails_only_if_the_relay_would_wait_for_its_transactional_id(
    named_process, local_kafka, topics, topic, principal, has_read_back
):
    if not has_read_back:
        await topics.forbid(topic, principal, "Read")
    assert await publish(named_process(), event(topic, 100)) is has_read_back
    await topics.allow_transactions(f"walferry-{topic}", OTHER)

    (found,) = await problems(named_process(), "kafka.exactly_once")

    assert found.status is (Status.FAILURE if has_read_back else Status.WARNING)
    await asyncio.to_thread(run_as_printed, local_kafka, found.remedy)
    assert await problems(named_process(), "kafka.exactly_once") == []


@pytest.mark.parametrize("operations", [["Read"], ["Read", "Write"]])
async def test_check_warns_of_a_topic_that_was_read_back_and_may_no_longer_be_read(
    named_process, topics, topic, principal, operations
):
    assert await publish(named_process(), event(topic, 100))
    assert await problems(named_process(), "kafka.read_back") == []
    await topics.allow(topic, OTHER, "Read")  # a topic without ACLs is open to all
    for operation in operations:
        await topics.forbid(topic, principal, operation)

    (found,) = await problems(named_process(), "kafka.read_back")

    assert found.status is Status.WARNING
    assert topic in found.detail
    assert "--operation Read" in found.remedy
    if operations == ["Read"]:
        (same,) = await problems(named_process(), "kafka.read_back", [topic])
        assert (same.status, same.detail) == (found.status, found.detail)


async def test_check_ignores_a_deleted_topic(named_process, topics, topic):
    assert await publish(named_process(), event(topic, 100))
    await topics.delete(topic)

    assert await problems(named_process(), "kafka.read_back") == []
