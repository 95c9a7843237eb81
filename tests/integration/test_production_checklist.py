"""The steps of docs/production.md lead to a monitored relay, which passes the drill."""

import re
import shlex
from contextlib import AsyncExitStack

import pytest
from psycopg.conninfo import make_conninfo

from tests.guides import assert_prints, blocks, is_shown
from tests.integration.slots.webhook_receiver import WebhookReceiver
from tests.relays.harness import Relay
from tests.relays.process import one_leads, program
from tests.relays.terminal import Terminal
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.kafka, pytest.mark.slow]

PAGE = "docs/production.md"


async def follow(relay, block, on_call):
    """Run a block's commands, and keep the settings that it exports."""
    for line in re.sub(r"https://[^']+", on_call.url, block).splitlines():
        name, *arguments = shlex.split(line.replace("walferry", relay.source.slot))
        if name == "export":
            relay.overrides.update(one.split("=", 1) for one in arguments)
        elif arguments != ["run"]:  # the test starts the relays
            code, out, err = await program(f"{name}.cli", arguments, relay.settings())
            assert code == 0, out + err


async def execute(source, block):
    for statement in block.splitlines():
        await source.execute(statement)


async def emit(source, count):
    await source.execute(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, payload)"
        " SELECT 'order', n, 'OrderPlaced', '{}' FROM generate_series(1, %s) AS n",
        count,
    )


@pytest.fixture
def on_call():
    with WebhookReceiver("on-call").serving() as receiver:
        yield receiver


@pytest.fixture
async def relay(private_postgres, source_of, kafka, topics, topic):
    del topics  # deletes this test's topics afterwards
    source = await source_of("18", "pgoutput", server=private_postgres("18"))
    overrides = {
        "CDC_NAME": "shop",
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
        "CDC_KAFKA__CREATE_TOPICS": "true",
        "CDC_KAFKA__STATE_TOPIC": f"{topic}.positions",
        "CDC_OUTBOX__TOPIC": f"{topic}.{{aggregatetype}}",
    }
    return Relay(source=source, overrides=overrides)


async def follow_the_steps(relay, on_call):
    init, *settings, start, _drop = blocks(PAGE, "sh")
    source = relay.source
    await follow(relay, init, on_call)
    for block in blocks(PAGE, "sql"):
        await execute(source, block)
    role, password = re.search(r"ROLE (\w+).*'(.*)'", blocks(PAGE, "sql")[0]).groups()
    dsn = make_conninfo(source.dsn, user=role, password=password)
    relay.overrides["CDC_POSTGRES__DSN"] = dsn
    for block in settings:
        await follow(relay, block, on_call)
    assert (len(on_call.bodies), len(on_call.heartbeats)) == (1, 1)

    async with Terminal("check", settings=relay.settings()) as terminal:
        assert await terminal.exited() == 0, terminal.text
    shown = blocks(PAGE, "console")[0].partition("\n")[2]
    assert is_shown(terminal.text, shown), terminal.text
    assert terminal.text.endswith(shown.partition(" ok,")[2]), terminal.text
    await follow(relay, start, on_call)
    del relay.overrides["CDC_HTTP__LISTEN"]  # the harness sets it to a free port


@pytest.mark.timeout(300)
async def test_checklist_and_drill_work_as_printed(relay, on_call, topics, topic):
    source = relay.source
    _check, _health, recover, audit, status = blocks(PAGE, "console")
    await follow_the_steps(relay, on_call)

    def heard(state):
        return [one["text"] for one in on_call.bodies[1:] if one["state"] == state]

    del relay.overrides["CDC_ON_SLOT_LOSS"]
    async with AsyncExitStack() as stack:
        both = [await stack.enter_async_context(relay.process()) for _ in range(2)]
        await one_leads(*both, deadline_s=90)
        await emit(source, 2)
        await topics.read(f"{topic}.order", 2)

        await follow(relay, blocks(PAGE, "sh")[-1], on_call)
        await emit(source, 3)
        page, *_ = await eventually(lambda: heard("raised"), 60, what="the page")
        page = page.replace(source.slot, "walferry")
        assert is_shown(page, *blocks(PAGE, "text")), page

        await assert_prints(relay, recover)
        await eventually(lambda: heard("cleared"), 90, what="the all-clear")
        await assert_prints(relay, audit)
        await assert_prints(relay, status)
        assert len(await topics.read(f"{topic}.order", 5)) == 5
        assert len(on_call.heartbeats) > 1
        assert [await one.stop() for one in both] == [0, 0]
