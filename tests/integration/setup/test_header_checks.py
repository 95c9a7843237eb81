"""``cdc check`` finds headers that would be rejected, before the relay meets them."""

import json
import re
import shlex
import socket

import pytest

from tests.servers.receiver import Receiver

pytestmark = pytest.mark.postgres

SETTING = "CDC_OUTBOX__COLUMNS__HEADERS"
INSERT = (
    "INSERT INTO outbox (aggregatetype, aggregateid, type, payload, headers)"
    " SELECT 'order', n, 'Placed', '{}', %s::jsonb FROM generate_series(1, %s) n"
)


@pytest.mark.parametrize("kind", ["slot", "polling"])
async def test_check_fails_for_invalid_headers_ahead_of_the_relay(project, kind):
    project.settings["CDC_SOURCE"] = kind
    await project.cdc("init", "--yes")
    await project.sql(INSERT, '["Date"]', 1)

    failures = await project.check("failure")

    (step,) = re.findall(rf"{SETTING}=[^\s;]*", failures["outbox.sample"])
    name, value = shlex.split(step)[0].split("=")
    assert not await project.check("failure", **{name: value})


async def test_first_init_warns_of_an_unrelated_column(project):
    await project.cdc("init", "--yes")
    await project.source.drop_slot()
    await project.sql(INSERT, '["Date"]', 1)

    assert SETTING in await project.cdc("init", "--yes")


async def test_check_warns_of_headers_that_an_http_server_may_refuse(project):
    async with Receiver().listening() as receiver:
        project.settings |= {"CDC_SINK": "http", "CDC_HTTP_SINK__URL": receiver.url}
        await project.cdc("init", "--yes")
        await project.sql(INSERT, '{"tenant": "a"}', 1)
        assert "outbox.headers" not in await project.check("warning")

        await project.sql(INSERT, json.dumps({"baggage": "x" * 8000}), 1)
        assert "outbox.headers" in await project.check("warning")


@pytest.mark.parametrize(
    ("settings", "headers"),
    [
        ({"CDC_SINK": "rabbitmq"}, {"CC": "ann@example.com"}),
        ({"CDC_SINK": "redis"}, {str(number): "" for number in range(3001)}),
        ({"CDC_SINK": "kafka"}, {"note": "x" * (2 << 20)}),
    ],
    ids=["rabbitmq", "redis", "kafka"],
)
async def test_sink_judges_the_headers_without_its_broker(project, settings, headers):
    await project.cdc("init", "--yes")
    await project.sql(INSERT, json.dumps(headers), 1)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = "{}:{}".format(*closed.getsockname())
        unreachable = {
            "CDC_RABBITMQ__URL": f"amqp://{address}",
            "CDC_REDIS__URL": f"redis://{address}",
            "CDC_KAFKA__BOOTSTRAP_SERVERS": address,
        }
        failures = await project.check("failure", **settings, **unreachable)

    assert SETTING in failures["outbox.sample"]
