"""A release's Pub/Sub messages are read, and its consumers can read today's."""

import json

import pytest

from tests.integration.setup.recordings import FOLDER, assert_kept, lasting
from tests.relays.process import RelayProcess
from tests.released.pubsub_messages import THREE_EVENTS, subscribed
from walferry.inbox.message import read

RECORDED = {
    file.parent.name: json.loads(file.read_bytes())
    for file in sorted(FOLDER.glob("*/pubsub.json"))
}


@pytest.mark.parametrize("release", RECORDED)
def test_inbox_reads_recorded_messages(release):
    placed, deleted, packed = (read({"message": one}) for one in RECORDED[release])

    assert (placed.topic, placed.key) == ("outbox.event.order", b"1")
    assert (placed.json(), placed.header("tenant")) == (["café"], "acme")
    assert (deleted.key.decode(), deleted.value) == ("é 2", None)
    assert ("empty", None) in deleted.headers
    assert "cdc.headers.2" in RECORDED[release][2]["attributes"]
    assert (packed.header("google"), packed.header("long")) == ("a&b", "é" * 600)


@pytest.mark.postgres
@pytest.mark.pubsub
async def test_relay_sends_the_same_messages(project, pubsub_fake, topic):
    with subscribed(pubsub_fake, topic) as (settings, received):
        project.settings |= settings
        await project.cdc("init", "--yes")
        await project.sql(THREE_EVENTS)
        async with RelayProcess(project.settings) as relay:
            await relay.shows("walferry_events_published_total", 3)
        sent = received()

    for recorded in RECORDED.values():
        for old, new in zip(recorded, sent, strict=True):
            assert_kept({name: old[name] for name in ("data", "orderingKey")}, new)
            assert_kept(lasting(old["attributes"]), lasting(new["attributes"]))
