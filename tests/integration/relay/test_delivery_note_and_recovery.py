"""The delivery note must not hide an event that a recovery leaves to the stream."""

import pytest
from aiohttp import web

from tests.relays.harness import Relay
from tests.servers.receiver import Receiver
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.slow]

INSERT = """
INSERT INTO outbox (aggregatetype, aggregateid, type, payload)
VALUES ('order', %s, 'Placed', '{}') RETURNING id::text"""


@pytest.mark.parametrize(
    ("reads", "policy", "command"),
    [
        ("slot", "park", "recover"),
        ("polling", "park", "recover"),
        pytest.param("slot", "skip", "replay --unproven", marks=pytest.mark.slow),
        pytest.param("slot", "park", "resnapshot", marks=pytest.mark.slow),
    ],
)
async def test_event_of_a_lost_parking_store_arrives_although_another_key_waited(
    source_of, reads, policy, command
):
    refusals = {"waits": 503, "large": 413}

    async def respond(seen):
        return web.Response(status=refusals.get(seen.headers["walferry-key"], 204))

    async with Receiver().listening() as receiver:
        receiver.respond = respond
        settings = {
            "CDC_SINK": "http",
            "CDC_HTTP_SINK__URL": receiver.url,
            "CDC_SOURCE": reads,
            "CDC_ON_REFUSED": policy,
            "CDC_GRACE_S": "6",
        }
        relay = Relay(source=await source_of("18", "pgoutput"), overrides=settings)
        await relay.succeeds("init", "--yes")
        async with relay.process() as process:
            await process.streaming()
            ids = [
                await relay.source.value(INSERT, key) for key in (*refusals, "other")
            ]
            await process.logged(60, event_id=ids[1])
            await eventually(lambda: ids[2] in receiver.ids, 60)
            assert await process.stop() == 0
        assert await relay.source.value(
            "SELECT position -> 'delivery_note' <> 'null' FROM walferry_position"
        )
        await relay.source.execute("TRUNCATE walferry_parked")
        refusals.clear()

        await relay.succeeds(*command.split(), "--yes")

        async with relay.process():
            ids.append(await relay.source.value(INSERT, "large"))
            await eventually(lambda: ids[-1] in receiver.ids, 60)
            assert ids[1] in receiver.ids
