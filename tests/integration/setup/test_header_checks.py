"""``cdc check`` finds headers that would be rejected, before the relay meets them."""

import json
import re
import shlex
import socket
from pathlib import Path

import pytest

from tests.relays.process import RelayProcess
from tests.servers.receiver import Receiver
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

SETTING = "CDC_OUTBOX__COLUMNS__HEADERS"
INSERT = (
    "INSERT INTO outbox (aggregatetype, aggregateid, type, payload, headers)"
    " SELECT 'order', n, 'Placed', '{}', %s::jsonb FROM generate_series(1, %s) n"
)
SINK = """
import cdc.outbox
from cdc.testing import MemorySink
{top}

class Own(MemorySink):
    def reject(self, event):
        {inside}
"""


async def publishes(project, count, **settings):
    file = Path("events.jsonl")
    async with RelayProcess(project.settings | settings) as relay:
        await eventually(
            lambda: file.exists() and file.read_text("utf-8").count("\n") == count, 60
        )
        assert await relay.stop() == 0


@pytest.mark.parametrize("kind", ["slot", "polling"])
async def test_check_fails_only_while_the_newest_rows_have_invalid_headers(
    project, kind
):
    """Like 0.10.1, a relay without a headers column gets past such rows."""
    project.settings["CDC_SOURCE"] = kind
    await project.cdc("init", "--yes")
    await project.sql(INSERT, '["Date"]', 1)
    await publishes(project, 1, **{SETTING: ""})

    for policy in ("stop", "skip"):
        failures = await project.check("failure", CDC_ON_REFUSED=policy)
        (step,) = re.findall(rf"{SETTING}=\S*", failures["outbox.sample"])
    name, value = shlex.split(step)[0].split("=")
    assert not await project.check("failure", **{name: value})

    await project.sql(INSERT, "[]", 100)
    assert not await project.check("failure")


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


@pytest.mark.parametrize(
    ("top", "inside", "code"),
    [
        ("from cdc.outbox import without_detected_headers", "pass", 2),
        ("", "from cdc.outbox import without_detected_headers", 3),
        ("", "return cdc.outbox.without_detected_headers(event)", 3),
        ("# without_detected_headers is gone", "pass", 0),
    ],
    ids=["import", "late import", "attribute", "comment"],
)
async def test_check_reports_a_sink_that_uses_the_removed_function(
    project, tmp_path, top, inside, code
):
    await project.cdc("init", "--yes")
    (tmp_path / "own.py").write_text(SINK.format(top=top, inside=inside))

    printed = await project.cdc(
        "check", code=code, CDC_SINK="own:Own", PYTHONPATH=str(tmp_path)
    )

    assert ("RecordRefused" in printed) == bool(code)
