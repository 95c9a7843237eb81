"""The sink follows credentials that change. All keys are made up, and stay local."""

import itertools
import re
from datetime import UTC, datetime, timedelta

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from cdc.errors import SettingsError
from cdc.outbox.event import batch_of
from tests.integration.sinks.aws.events import deliver, event, sqs_sink
from tests.waiting import eventually

pytestmark = pytest.mark.aws


def key_of(headers):
    return re.search(r"Credential=([^/]+)", headers["authorization"])[1]


@pytest.fixture
def write_key(monkeypatch, tmp_path):
    """Move the dummy key from the environment into a credentials file."""

    def write(key):
        text = f"[default]\naws_access_key_id={key}\naws_secret_access_key=dummy\n"
        (tmp_path / "new").write_text(text)
        (tmp_path / "new").rename(tmp_path / "credentials")

    write("old")
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    return write


async def test_credentials_file_is_reread_after_a_refusal(gateway, queue, write_key):
    async with sqs_sink(gateway, queue.name) as sink:
        gateway.refuse = lambda headers, _: "ExpiredToken" * (key_of(headers) == "old")
        delivery = await sink.publish(batch_of([event()]))
        await eventually(lambda: sink.troubles)
        write_key("new")
        await delivery

    assert len(await queue.ids()) == 1


@pytest.mark.usefixtures("write_key")
async def test_container_role_is_renewed_before_it_expires(
    gateway, queue, monkeypatch, tmp_path
):
    numbers, used = itertools.count(), set()
    gateway.refuse = lambda headers, _: used.add(key_of(headers))

    async def issue(_request):
        soon = datetime.now(UTC) + timedelta(seconds=50)
        key = {"AccessKeyId": f"dummy{next(numbers)}", "Expiration": soon.isoformat()}
        return web.json_response(key | {"SecretAccessKey": "dummy", "Token": "dummy"})

    async with RawTestServer(issue, host="127.0.0.1") as agent:
        monkeypatch.setenv(
            "AWS_CONTAINER_CREDENTIALS_FULL_URI", str(agent.make_url("/"))
        )
        (tmp_path / "credentials").unlink()
        async with sqs_sink(gateway, queue.name) as sink:
            await deliver(sink, event(), event())

    assert len(used) > 1


async def test_missing_region_is_a_settings_error(gateway, queue, monkeypatch):
    monkeypatch.delenv("AWS_DEFAULT_REGION")

    with pytest.raises(SettingsError, match="AWS_REGION"):
        await sqs_sink(gateway, queue.name).connect()
    monkeypatch.setenv("AWS_REGION", "eu-west-1")
    async with sqs_sink(gateway, queue.name) as sink:
        await deliver(sink, event())

    assert len(await queue.ids()) == 1
