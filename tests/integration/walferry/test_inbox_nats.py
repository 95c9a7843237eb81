"""run() on NATS: takeovers, durable consumers, and what it does with a message.

``test_inbox_queues.py`` has what all queues share, and the histories add kills.
"""

import asyncio
import json
import re
import shlex
import threading
from copy import copy
from functools import partial

import pytest
from faststream.nats import JStream, NatsBroker
from faststream.nats.annotations import NatsMessage
from psycopg import AsyncConnection

from tests.guides import section
from tests.integration.walferry.test_inbox_concurrency import gate  # noqa: F401
from tests.integration.walferry.test_inbox_queues import (  # noqa: F401 - fixtures
    both_forms,
    is_async,
    shop,
    waiting_at,
)
from tests.servers.nats import api
from tests.services.kafka_consumers import apply
from tests.services.queues import Nats
from tests.waiting import eventually
from walferry import Inbox, UsageError
from walferry.inbox.brokers.nats.wanted import Wanted
from walferry.jetstream.access import Access
from walferry.jetstream.connection import Connection
from walferry.jetstream.headers import encode

# ruff: noqa: F811 - the imported fixtures
pytestmark = [pytest.mark.postgres, pytest.mark.nats]
slow = pytest.mark.slow
async_is_slow = pytest.mark.parametrize(
    "is_async", [False, pytest.param(True, marks=slow)], ids=["sync", "async"]
)


@pytest.fixture
def stream(nats_server, topic):
    return Nats(nats_server.url, topic)


def reading(stream, /, **options):
    other = copy(stream)
    other.options = stream.options | options
    return other


def numbered(key, *limits):
    return [f"{key}{n}" for n in range(*limits)]


def reaches(inbox, state):
    return eventually(lambda: inbox.status().state == state, 60, what=state)


def consumers(stream):
    return stream.api("CONSUMER.NAMES")["consumers"]


async def refusal(shop, stream, **options):
    with pytest.raises(UsageError) as raised:
        async with shop.running(stream, **options) as task:
            await asyncio.wait([task], timeout=60)
    return str(raised.value)


def run_remedy(stream, text):
    """Make the request that the printed command of NATS's own tool makes."""
    *command, name, consumer = shlex.split(text.rpartition("run: ")[2])
    assert command == ["nats", "consumer", "rm", "--force", "--"]
    api(stream.url, f"CONSUMER.DELETE.{name}.{consumer}")


def create_consumer(stream, name, **changes):
    config = Wanted("billing", (stream.name,), None, None).config(name) | changes
    request = {"stream_name": stream.stream, "config": config}
    stream.api("CONSUMER.CREATE", request, name)


async def publish(stream, subject, payload, headers):
    async with await Connection.open(Access(stream.url)) as connection:
        await connection.ask(subject, payload, headers)


@async_is_slow
async def test_standby_takes_over_at_the_oldest_unfinished_event(shop, stream):
    names, second = numbered("a", 300), Inbox("billing")
    stream.send(*names)

    async with shop.running(stream, waiting_at("a5"), stop=(stop := threading.Event())):
        await shop.waits_for("Transient")
        async with shop.running(stream, inbox=second, batch_size=50):
            await reaches(second, "standing_by")
            stop.set()
            assert await shop.effects(300) == names
            assert second.status().state == "consuming"


@slow
@both_forms
async def test_slow_handler_keeps_the_pin(shop, stream, gate):
    gate.closed, second = {"a0"}, Inbox("billing")
    stream.send(*(names := numbered("a", 600)))

    def pin():
        return stream.api("CONSUMER.INFO", None, "billing")["priority_groups"]

    async with shop.running(stream, gate.handler, batch_size=50):
        await gate.holds("a0")
        before = pin()
        async with shop.running(stream, inbox=second):
            await reaches(second, "standing_by")
            await asyncio.sleep(8)  # longer than the pin's timeout
            assert pin() == before
            gate.open()
            assert await shop.effects(600) == names

    assert shop.inbox.status().duplicates == second.status().duplicates == 0


@async_is_slow
async def test_consumer_waits_out_a_killed_server(shop, private_nats, topic):
    stream = Nats((server := private_nats()).url, topic)
    stream.send("a1")

    async with shop.running(stream):
        await shop.effects(1)
        server.kill()
        await reaches(shop.inbox, "waiting")
        await asyncio.to_thread(server.start)
        stream.send("a2")
        assert await shop.effects(2) == ["a1", "a2"]
        await reaches(shop.inbox, "consuming")

    assert "walferry-nats" not in {one.name for one in threading.enumerate()}


@slow
@both_forms
async def test_order_survives_elections_on_three_replicas(shop, nats_cluster, topic):
    stream = Nats(nats_cluster.url, topic, num_replicas=3)
    names = numbered("a", 900)
    await asyncio.to_thread(stream.send, *names)
    running = partial(shop.running, stream, batch_size=5)

    async with running(), running(inbox=Inbox("billing")):
        for count in (50, 300, 550):
            await shop.effects(count)
            await asyncio.to_thread(nats_cluster.elect, stream.stream, "billing")
        assert await shop.effects(900) == names
        await eventually(lambda: stream.left() == 0)


async def test_wildcard_gives_events_unescaped_and_no_markers(shop, nats_server, topic):
    marker, seen = f"walferry.leader.{topic}.1", []
    stream = Nats(nats_server.url, topic, subjects=[f"{topic}.>", marker])
    pairs = [("id", b"a1"), ("type", b"Placed"), ("note", " é\n".encode()), ("x", None)]
    own = {"cdc.relay": "0123456789ab", "Nats-Expected-Last-Sequence": "1"}
    await publish(stream, marker, b"", None)
    sent = encode(b"\xff a", pairs, is_null=True) | own
    await publish(stream, f"{topic}.order", b"", sent)

    def handler(connection, event):
        seen.append(event)
        return apply(connection, event)

    async with shop.running(reading(stream, subject=">", stream=topic), handler):
        await shop.effects(1)

    [event] = seen
    assert (event.topic, event.key, event.value) == (f"{topic}.order", b"\xff a", None)
    assert list(event.headers) == pairs
    assert await shop.database.value("SELECT count(*) FROM walferry_inbox_failed") == 0
    await eventually(lambda: stream.left() == 0)


@slow
async def test_large_messages_arrive_in_order(shop, stream):
    stream.send(*(names := numbered("a", 100)), value=b"1" * 1_000_000)

    async with shop.running(stream):
        assert await shop.effects(100) == names

    assert shop.inbox.status().duplicates == 0


async def test_each_subject_of_an_inbox_keeps_its_own_consumer(shop, stream):
    below = reading(stream, subject=[f"{stream.name}.b", f"{stream.name}.c.*"])
    stream.send("a1")
    stream.send("b1", subject=f"{stream.name}.b")
    stream.send("c1", subject=f"{stream.name}.c.1")
    stream.send("d1", subject=f"{stream.name}.d")

    async with shop.running(stream), shop.running(below):
        assert sorted(await shop.effects(3)) == ["a1", "b1", "c1"]
    names = consumers(stream)
    stream.send("a2")
    stream.send("b2", subject=f"{stream.name}.b")
    async with shop.running(below), shop.running(stream):
        assert sorted(await shop.effects(5)) == ["a1", "a2", "b1", "b2", "c1"]

    assert (consumers(stream), len(names), names[0]) == (names, 2, "billing")
    assert shop.inbox.status().duplicates == 0


async def test_inboxes_never_share_a_consumer(shop, stream):
    stream.send("a1")
    for count, name in enumerate(["shop.eu", "shop_eu"], 1):
        async with shop.running(stream, inbox=Inbox(name)):
            await shop.effects(count)

    assert "'shop.eu'" in await refusal(shop, reading(stream, durable="shop_eu"))


async def test_widened_subject_is_refused_until_the_consumer_is_replaced(shop, stream):
    wider = reading(stream, subject=[stream.name, f"{stream.name}.b"])
    stream.send("b1", subject=f"{stream.name}.b")
    stream.send("a1")
    async with shop.running(stream):
        await shop.effects(1)

    run_remedy(stream, await refusal(shop, wider))

    async with shop.running(wider):
        assert await shop.effects(2) == ["a1", "b1"]


UNPINNED = {"priority_groups": None, "priority_policy": "none", "priority_timeout": 0}


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        (UNPINNED, "pinned_client"),
        pytest.param(UNPINNED | {"deliver_subject": "to"}, "push", marks=slow),
        pytest.param({"ack_policy": "all"}, "ack_policy", marks=slow),
        pytest.param({"deliver_policy": "new"}, "deliver_policy", marks=slow),
        pytest.param({"max_deliver": 5}, "max_deliver", marks=slow),
        pytest.param({"headers_only": True}, "headers_only", marks=slow),
        pytest.param({"inactive_threshold": 10**12}, "inactive", marks=slow),
        pytest.param({"mem_storage": True}, "mem_storage", marks=slow),
        pytest.param({"max_batch": 10}, "max_batch", marks=slow),
    ],
)
async def test_unsafe_consumer_is_refused(shop, stream, changes, named):
    stream.send("a1")
    create_consumer(stream, "billing", **changes)

    text = await refusal(shop, stream)
    assert named in text
    run_remedy(stream, text)

    async with shop.running(stream):
        assert await shop.effects(1) == ["a1"]


@slow
async def test_consumer_that_an_operator_has_created_is_used(shop, stream):
    stream.send("a1")
    create_consumer(stream, "own", ack_wait=10**8, metadata={"team": "billing"})

    async with shop.running(reading(stream, durable="own")):
        assert await shop.effects(1) == ["a1"]

    [info] = stream.api("CONSUMER.LIST")["consumers"]
    assert info["config"]["metadata"]["team"] == "billing"


@slow
@pytest.mark.parametrize(
    "config",
    [
        {"retention": "interest"},
        {"retention": "workqueue"},
        {"max_msgs_per_subject": 9},
    ],
)
async def test_stream_that_hides_deletions_is_refused(shop, nats_server, topic, config):
    stream = Nats(nats_server.url, topic, **config)

    assert topic in await refusal(shop, stream)
    assert not consumers(stream)


@slow
@pytest.mark.parametrize("is_named", [False, True])
async def test_consumer_waits_for_a_stream_with_its_subject(shop, stream, is_named):
    subject = f"{stream.name}_later"
    later = reading(stream, subject=subject, stream=stream.stream if is_named else None)

    async with shop.running(later):
        await shop.waits_for(f"the subject {subject}")
        stream.api("STREAM.UPDATE", stream.config | {"subjects": [subject]})
        stream.send("a1", subject=subject)
        assert await shop.effects(1) == ["a1"]


@slow
@both_forms
async def test_deleted_consumer_and_stream_are_read_from_the_start(shop, stream):
    stream.send("a1", "a2")

    async with shop.running(stream):
        await shop.effects(2)
        stream.api("CONSUMER.DELETE", None, "billing")
        stream.send("a3")
        await shop.effects(3)
        stream.api("STREAM.DELETE")
        stream.api("STREAM.CREATE", stream.config)
        stream.send(*numbered("a", 4, 9))
        assert await shop.effects(8) == numbered("a", 1, 9)


@slow
async def test_operator_can_rewind_and_skip(shop, stream):
    stream.send("a1", "a2")
    async with shop.running(stream):
        await shop.effects(2)
    await shop.database.execute("DELETE FROM walferry_inbox WHERE event_id = 'a2'")

    stream.api("CONSUMER.RESET", {"seq": 1}, "billing")
    async with shop.running(stream):
        await shop.effects(3)
    stream.send("a3", "a4")
    stream.api("CONSUMER.RESET", {"seq": 4}, "billing")
    async with shop.running(stream):
        assert await shop.effects(4) == ["a1", "a2", "a2", "a4"]


@slow
async def test_replaced_consumer_goes_on_after_its_ack_floor(shop, stream):
    """Make the requests that the guide's commands of NATS's own tool make."""
    steps = section("docs/inbox.md", "Replacing your own consumer")
    floor = int(re.search(r"showed (\d+)", steps)[1])
    group, ttl_s, sequence = re.search(
        r"(?s)--pinned-groups (\w+) --pinned-ttl (\d+)s.*--sequence (\d+)", steps
    ).groups()
    await asyncio.to_thread(stream.send, *numbered("a", floor), "b1")
    config = {
        "durable_name": "billing",
        "filter_subject": stream.name,
        "ack_policy": "explicit",
        "priority_policy": "pinned_client",
        "priority_groups": [group],
        "priority_timeout": int(ttl_s) * 10**9,
    }
    request = {"stream_name": stream.stream, "config": config}
    stream.api("CONSUMER.CREATE", request, "billing")
    stream.api("CONSUMER.RESET", {"seq": int(sequence)}, "billing")

    async with shop.running(stream):
        await eventually(lambda: stream.left() == 0)
        assert await shop.effects(1) == ["b1"]


@slow
@pytest.mark.parametrize("replicas", [1, 3])
async def test_skip_lasts_through_a_takeover_before_the_next_event_is_applied(
    shop, nats_server, topic, request, replicas
):
    server = request.getfixturevalue("nats_cluster") if replicas > 1 else nats_server
    stream = Nats(server.url, topic, num_replicas=replicas)
    stream.send("a1")
    async with shop.running(stream):
        await shop.effects(1)
    stream.send("a2", "a3")
    stream.api("CONSUMER.RESET", {"seq": 3}, "billing")

    async with shop.running(stream, waiting_at("a3")):
        await shop.waits_for("Transient")
    async with shop.running(stream):
        assert await shop.effects(2) == ["a1", "a3"]


@slow
async def test_missing_permission_is_named(shop, private_nats, topic):
    allowed = [
        "$JS.API.STREAM.NAMES",
        *(f"$JS.API.STREAM.{verb}.{topic}" for verb in ("INFO", "MSG.GET")),
        *(
            f"$JS.API.CONSUMER.{verb}.{topic}.billing"
            for verb in ("INFO", "CREATE", "RESET", "UNPIN", "MSG.NEXT")
        ),
        f"$JS.ACK.{topic}.billing.>",
    ]
    users = [{"user": "admin", "password": "secret"}] + [
        {
            "user": user,
            "password": "secret",
            "permissions": {"publish": subjects, "subscribe": ["_INBOX.>"]},
        }
        for user, subjects in (("whole", allowed), ("lacking", allowed[:-2]))
    ]
    server = private_nats(f"authorization {json.dumps({'users': users})}")
    stream = Nats(server.url.replace("//", "//admin:secret@"), topic)
    stream.send("a1")
    lacking, whole = copy(stream), copy(stream)
    lacking.url = stream.url.replace("admin", "lacking")
    whole.url = stream.url.replace("admin", "whole")

    async with shop.running(lacking):
        await shop.waits_for(allowed[-2])
        assert "secret" not in repr(shop.inbox.status())
    async with shop.running(whole):
        assert await shop.effects(1) == ["a1"]

    await eventually(lambda: stream.left() == 0)


async def test_process_takes_the_messages_of_faststream_and_nats_py(shop, stream):
    broker, outcomes = NatsBroker(stream.url, logger=None), []
    headers = encode("é".encode(), [("id", b"a1"), ("type", b"Placed")])
    await publish(stream, stream.name, b"{}", headers)

    @broker.subscriber(stream.name, stream=JStream(stream.stream, declare=False))
    async def receive(message: NatsMessage):
        async with await AsyncConnection.connect(shop.database.dsn) as connection:
            process = partial(shop.inbox.process, connection, handler=apply)
            outcomes.append(await process(message))
            outcomes.append(await process(message.raw_message))

    async with broker:
        await broker.start()
        await eventually(lambda: len(outcomes) == 2)

    assert outcomes == ["applied", "duplicate"]
    assert await shop.database.value("SELECT key FROM effect") == "é"
