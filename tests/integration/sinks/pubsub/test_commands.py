"""``cdc init``, ``cdc check`` and ``cdc run`` with Pub/Sub, and their remedies."""

import json
import re

import pytest

from cdc.local.pubsub import subscription_path, topic_path
from tests.servers.pubsub import SubscriptionReader
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.pubsub]

EMIT = """INSERT INTO outbox (aggregatetype, aggregateid, type, payload)
          VALUES ('order', %s, 'OrderPlaced', to_jsonb(repeat('x', %s)))"""
USAGE = 2


async def findings(relay, *arguments, **changes):
    """Return what ``cdc check`` says about Pub/Sub, unless it is ok."""
    _, out, _ = await relay.cdc("check", "--json", *arguments, **changes)
    return [
        (one["status"], one["detail"], one["remedy"])
        for one in json.loads(out)
        if one["name"].startswith("pubsub.") and one["status"] != "ok"
    ]


async def test_init_creates_an_ordered_subscription_that_never_expires(
    relay, pubsub, gateway, topic
):
    await relay.succeeds("init", "--queue", topic)
    # Once they exist, the relay's own roles are enough.
    gateway.reject = lambda name, _: name.startswith("Create") and "PERMISSION_DENIED"
    await relay.succeeds("init", "--queue", topic)

    with pubsub.subscriber() as client:
        created = client.get_subscription(subscription=subscription_path(topic))
    assert created.topic == topic_path(topic)
    assert created.enable_message_ordering
    assert "expiration_policy" in created
    assert not created.expiration_policy.ttl
    assert await findings(relay, "--queue", topic) == []


async def test_init_rejects_what_would_not_receive_the_events(relay, new_reader, topic):
    new_reader(f"{topic}-other", topic)
    template = {"CDC_PUBSUB__TOPIC": topic + "-{topic}"}

    taken = await relay.output("init", "--queue", topic, code=USAGE)
    several = await relay.output("init", "--queue", "billing", code=USAGE, **template)
    short = await relay.output("init", "--queue", "b", code=USAGE)

    assert "does not receive" in taken
    assert "CDC_PUBSUB__TOPIC" in several
    assert "3 to 255" in short


@pytest.mark.usefixtures("reader")
async def test_a_subscription_to_another_project_s_topic_is_rejected(
    relay, pubsub, topic
):
    staging = f"projects/staging/topics/{topic}"
    path = f"projects/billing/subscriptions/{topic}"
    with pubsub.publisher() as publisher, pubsub.subscriber() as subscriber:
        publisher.create_topic(name=staging)
        subscriber.create_subscription(name=path, topic=staging)

    assert staging in await relay.output("init", "--queue", path, code=USAGE)
    [(status, detail, _)] = await findings(relay, "--queue", path)
    assert status == "failure"
    assert staging in detail


@pytest.mark.parametrize("setting", ["CDC_PUBSUB__TOPIC", "CDC_PUBSUB__REGION"])
async def test_the_topic_and_the_region_are_required(relay, setting):
    assert setting in await relay.output("run", code=USAGE, **{setting: ""})


async def test_check_fails_until_the_topic_has_a_subscription(relay, pubsub, topic):
    await relay.succeeds("init")
    [(status, detail, _)] = await findings(relay)
    assert (status, detail) == ("failure", f"{topic_path(topic)} does not exist")

    with pubsub.publisher() as publisher:
        publisher.create_topic(name=topic_path(topic))
    [(status, _, remedy)] = await findings(relay)
    assert status == "failure"
    command = re.search(r"CDC_\S+ cdc init --queue NAME", remedy)[0]
    await relay.follow(command.replace("NAME", topic))
    assert await findings(relay) == []

    [(status, _, remedy)] = await findings(relay, "--queue", f"{topic}-2")
    assert status == "failure"
    await relay.follow(remedy)
    assert await findings(relay, "--queue", f"{topic}-2") == []


async def test_check_judges_the_existing_topics_of_a_template(relay, new_reader, topic):
    name = f"{topic}-outbox.event.order"
    new_reader(f"{topic}-unrelated", enable_message_ordering=False)
    new_reader(name, f"{topic}-a", enable_message_ordering=False)
    new_reader(name, f"{topic}-b", expiration_policy=None)
    new_reader(name, f"{topic}-c", expiration_policy={"ttl": {"seconds": 864000}})
    dead = {"dead_letter_topic": topic_path(f"{topic}-unrelated")}
    new_reader(name, f"{topic}-d", dead_letter_policy=dead)
    await relay.succeeds("init")

    found = await findings(relay, CDC_PUBSUB__TOPIC=topic + "-{topic}")

    assert [status for status, _, _ in found] == ["warning"] * 4
    causes = "ordering", "expires", "expires", "dead-letter"
    for (_, detail, _), cause in zip(sorted(found), causes, strict=True):
        assert cause in detail


@pytest.mark.usefixtures("reader")
async def test_check_names_each_missing_role(relay, gateway):
    await relay.succeeds("init")
    gateway.permissions = set()
    gateway.reject = lambda name, _: (
        name != "TestIamPermissions" and "PERMISSION_DENIED"
    )

    found = await findings(relay)

    assert [
        (status, re.search(r"--role=(\S+)", fix)[1]) for status, _, fix in found
    ] == [
        ("failure", "roles/pubsub.publisher"),
        ("failure", "roles/pubsub.viewer"),
    ]


async def test_check_fails_if_the_topic_forbids_the_region(
    relay, pubsub, new_reader, topic
):
    if pubsub.is_emulator:
        pytest.skip("Google's emulator has no storage policies")
    policy = {"allowed_persistence_regions": ["us-east1"], "enforce_in_transit": True}
    with pubsub.publisher() as client:
        client.create_topic(
            {"name": topic_path(topic), "message_storage_policy": policy}
        )
    new_reader(topic)
    await relay.succeeds("init")

    assert [status for status, _, _ in await findings(relay)] == ["failure"]
    assert await findings(relay, CDC_PUBSUB__REGION="us-east1") == []


async def test_events_wait_for_a_subscription_and_an_oversized_one_is_parked(
    relay, pubsub, topic
):
    with pubsub.publisher() as publisher:
        publisher.create_topic(name=topic_path(topic))
    await relay.succeeds("init")
    for key, size in ("a", 1), ("a", 10_000_000), ("a", 2), ("b", 3):
        await relay.source.execute(EMIT, key, size)

    async def status_names_the_cause():
        code, out, _ = await relay.cdc("status")
        return code and "no subscription" in " ".join(out.split())

    async def has_parked_two():
        return len(json.loads(await relay.succeeds("parked", "--json"))) == 2

    async with relay.process():
        await eventually(status_names_the_cause, 60)
        await relay.succeeds("init", "--queue", topic)
        await eventually(has_parked_two, 60)
        with pubsub.subscriber() as client:
            reader = SubscriptionReader(client, subscription_path(topic))

            async def has_two():
                return len(await reader.messages()) == 2

            await eventually(has_two, 60)
            assert {got.json() for got in await reader.messages()} == {"x", "xxx"}
