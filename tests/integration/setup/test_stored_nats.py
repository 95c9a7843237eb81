"""A relay and a consumer continue in the NATS stream of a release."""

import asyncio
import tarfile
from contextlib import closing

import pytest
from psycopg_pool import AsyncConnectionPool

from cdc.local import LocalNats
from cdc.sinks.nats.space import ceiling_of
from tests.integration.setup.recordings import (
    FOLDER,
    assert_kept,
    continue_from,
    lasting,
    stored_position,
)
from tests.relays.nats import stored
from tests.relays.process import RelayProcess
from tests.released.capture import TWO_EVENTS
from tests.released.nats_stream import ODD_HEADERS
from tests.servers.nats import api
from tests.services.lost_commits import waits_for_operator
from tests.waiting import eventually
from walferry import Inbox, UsageError
from walferry.inbox import NatsStream

RELEASES = sorted(file.parent.name for file in FOLDER.glob("*/nats.tar.gz"))
pytestmark = [pytest.mark.postgres, pytest.mark.nats]
SUBJECT = "outbox.event.order"
# 0.13.0 stored neither a bookmark nor a ceiling.
since_0_14 = pytest.mark.parametrize(
    "release", [one for one in RELEASES if not one.startswith("0.13.")]
)
OF_THE_MESSAGE = {"id": "", "nats-expected-last-subject-sequence": ""}


@pytest.fixture(params=RELEASES)
def release(request):
    return request.param


@pytest.fixture
async def url(release, project):
    """Restore the release's server and database."""
    await project.sql((FOLDER / release / "nats.sql").read_text("utf-8"))
    with closing(LocalNats()) as server:
        with tarfile.open(FOLDER / release / "nats.tar.gz") as archive:
            archive.extractall(server.store, filter="data")
        await asyncio.to_thread(server.start)
        project.settings |= {
            "CDC_NAME": "nats",
            "CDC_SINK": "nats",
            "CDC_NATS__URL": server.url,
        }
        yield server.url


@pytest.fixture
async def recorded(url, project):  # noqa: ARG001 - it restores the position
    """Give the project's relay the release's position, and return that."""
    position = await project.source.value(
        "DELETE FROM walferry_position RETURNING position"
    )
    await project.sql("DELETE FROM outbox")
    await continue_from(project, position)
    return position


async def consume(project, source, count, name="billing"):
    """Apply this many events; return the inbox's status and the events."""
    inbox, events, stop = Inbox(name), [], asyncio.Event()

    async def note(_connection, event):
        events.append(event)
        if len(events) == count:
            stop.set()

    async with (
        AsyncConnectionPool(project.source.dsn, min_size=1, open=False) as pool,
        asyncio.timeout(60),
    ):
        await inbox.run(source, pool, note, stop=stop)
    return inbox.status(), events


async def test_consumer_goes_on_with_its_durable_and_reads_the_events(url, project):
    status, (deleted, odd) = await consume(project, NatsStream(url), 2)

    assert (deleted.key.decode(), deleted.value) == ("é 2", None)
    assert deleted.header("note") == "50 % off"
    assert ("empty", None) in deleted.headers
    assert (odd.header("Nats-Rollup"), odd.header("größe")) == ("all", "a\r\nb")
    assert status.duplicates == 0
    assert api(url, "CONSUMER.NAMES.outbox")["consumers"] == ["billing"]


@since_0_14
async def test_consumer_continues_its_bookmark(url, project):
    origins = "SELECT array_agg(last_id) FROM walferry_inbox_offsets"
    number = "SELECT epoch FROM walferry_inbox_offsets"
    recorded = [await project.source.value(query) for query in (origins, number)]

    await consume(project, NatsStream(url), 2)

    assert await project.source.value(origins) == recorded[0]
    assert await project.source.value(number) > recorded[1] > 0


@since_0_14
async def test_recorded_label_reveals_a_restore(url, project):
    await project.sql("UPDATE walferry_inbox_offsets SET epoch = epoch - 1")
    inbox, stop, events = Inbox("billing"), asyncio.Event(), []

    async def note(_connection, event):
        events.append(event)

    async with (
        AsyncConnectionPool(project.source.dsn, min_size=1, open=False) as pool,
        asyncio.TaskGroup() as group,
    ):
        group.create_task(inbox.run(NatsStream(url), pool, note, stop=stop))
        await waits_for_operator(inbox)
        stop.set()

    assert events == []


@since_0_14
def test_recorded_ceiling_is_in_force(url):
    config = api(url, "STREAM.INFO.outbox")["config"]

    assert ceiling_of(config) == int(config["metadata"]["walferry.max_bytes"])


async def test_recorded_checkpoint_reveals_deleted_events(url, project):
    api(url, "STREAM.PURGE.outbox")

    with pytest.raises(UsageError, match="cdc audit"):
        await consume(project, NatsStream(url), 1)


async def test_recorded_durable_belongs_to_its_inbox(url, project):
    with pytest.raises(UsageError, match="the inbox 'billing'"):
        await consume(project, NatsStream(url, durable="billing"), 1, "shipping")


async def test_relay_keeps_its_marker_and_sends_the_same_messages(
    recorded, url, project
):
    await project.sql(f"{TWO_EVENTS}; {ODD_HEADERS}".replace("-8000-", "-9000-"))

    async with RelayProcess(project.settings) as relay:
        await relay.shows("walferry_events_published_total", 3)
        assert await relay.stop() == 0

    position, messages = await stored_position(project), await stored(url)
    assert position["lost_topics"] == []
    assert position["nats"]["tag"] == recorded["nats"]["tag"]
    # Only the same subject fences a relay of that release.
    markers = {"subjects_filter": f"walferry.leader.outbox.{recorded['nats']['tag']}"}
    [count] = api(url, "STREAM.INFO.outbox", markers)["state"]["subjects"].values()
    assert count == 2
    for old, new in zip(messages[:3], messages[3:], strict=True):
        assert (old.subject, old.data) == (new.subject, new.data)
        assert_kept(*(lasting(one.headers) | OF_THE_MESSAGE for one in (old, new)))


@pytest.mark.usefixtures("recorded")
async def test_recorded_position_reveals_a_stream_that_has_lost_its_events(
    url, project
):
    api(url, "STREAM.PURGE.outbox", {"filter": SUBJECT})

    async def lost_topics():
        return (await stored_position(project))["lost_topics"]

    async with RelayProcess(project.settings):
        assert SUBJECT in str(await eventually(lost_topics))
