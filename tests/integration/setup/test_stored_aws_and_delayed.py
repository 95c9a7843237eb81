"""The SQS and SNS messages and the ``_delayed`` table of a release keep working."""

import json

import psycopg
import pytest

from tests.integration.setup.recordings import FOLDER, STORED, assert_kept, lasting
from tests.relays.process import RelayProcess
from tests.released.aws_and_delayed import local_queue
from tests.released.capture import TWO_EVENTS
from walferry import cancel
from walferry.inbox.message import read

RELEASES = [one for one in STORED if "sqs" in STORED[one]]
pytestmark = pytest.mark.postgres


@pytest.fixture(params=RELEASES)
def release(request):
    return request.param


@pytest.mark.parametrize("sink", ["sqs", "sns"])
def test_inbox_reads_recorded_messages(release, sink):
    by_key = {one.key.decode(): one for one in map(read, STORED[release][sink])}

    assert (by_key["1"].json(), by_key["1"].header("tenant")) == (["café"], "acme")
    assert (by_key["é 2"].value, by_key["é 2"].header("note")) == (None, "50 % off")


@pytest.mark.aws
@pytest.mark.parametrize("sink", ["sqs", "sns"])
async def test_relay_sends_the_same_messages(sink, project):
    with local_queue(sink) as (settings, received):
        project.settings |= settings
        await project.cdc("init", "--yes")
        await project.sql(TWO_EVENTS)
        async with RelayProcess(project.settings) as relay:
            await relay.shows("walferry_events_published_total", 2)
        sent = received()

    for release in RELEASES:
        for old, new in zip(STORED[release][sink], sent, strict=True):
            assert old["Body"] == new["Body"]
            assert old["MessageAttributes"].keys() <= new["MessageAttributes"].keys()
            assert_kept(*(lasting(dict(read(one).headers)) for one in (old, new)))


async def test_waiting_events_are_published_when_due_and_can_be_cancelled(
    release, project, tmp_path
):
    await project.sql((FOLDER / release / "delayed.sql").read_text("utf-8"))
    project.settings["CDC_OUTBOX__DELAYED"] = "true"
    await project.cdc("init", "--yes")

    async with RelayProcess(project.settings) as relay:
        await relay.shows("walferry_events_published_total", 1)

    event = json.loads((tmp_path / "events.jsonl").read_bytes())
    assert (event["key"], dict(event["headers"])["tenant"]) == ("due", "acme")
    with psycopg.connect(project.source.dsn) as connection:
        waiting = [one for one in ("due", "later", "task") if cancel(connection, one)]
    assert waiting == ["later", "task"]
