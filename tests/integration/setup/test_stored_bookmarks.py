"""A release's bookmarks, labels, losses and held events keep their meaning."""

import json
import tarfile

import pytest
from psycopg_pool import AsyncConnectionPool

from tests.integration.setup.recordings import FOLDER
from tests.released.archives import LIBRARY, previous_release
from tests.released.capture import python
from tests.services.fake_group import FIRST, Group, Member
from tests.services.kafka_consumers import EFFECTS
from tests.services.lost_commits import WAITS, operate
from walferry.inbox import states
from walferry.inbox.operating.loss import Loss

RECORDED = {
    file.parent.name: json.loads(file.read_bytes())
    for file in sorted(FOLDER.glob("*/bookmarks.json"))
}
ACCEPTING = [one for one in RECORDED if "accepted" in RECORDED[one]]
pytestmark = pytest.mark.postgres


@pytest.fixture(params=RECORDED)
def release(request):
    return request.param


@pytest.fixture
async def database(release, state, source_of):
    source = await source_of()
    await source.execute(RECORDED[release][state])
    return source


@pytest.fixture
async def start(release, database):
    """Starts a consumer in the recorded group, to whose topic a3 has been added."""
    group = Group()
    group.send("a1", "a2", "a3")
    group.commits[FIRST] = tuple(RECORDED[release]["commit"])

    async def started():
        member = Member(group, pool, [FIRST], "billing", has_bookkeeper=True)
        await member.work()
        return member

    async with AsyncConnectionPool(database.dsn, min_size=1, open=False) as pool:
        yield started


@pytest.mark.parametrize("state", ["current"])
async def test_consumer_continues_its_bookmark(start, database):
    origins = "SELECT array_agg(last_id) FROM walferry_inbox_offsets"
    recorded = await database.value(origins)

    await start()

    assert await database.value(EFFECTS) == ["a1", "a2", "a3"]
    assert await database.value(origins) == recorded


@pytest.mark.parametrize("state", ["backup"])
async def test_label_reveals_a_restore(start):
    assert (await start()).continuity.loss == Loss.BEHIND


@pytest.mark.parametrize("state", ["waiting"])
async def test_recorded_loss_waits_for_a_rewind_to_its_bookmark(start, database):
    await operate(database, "status", code=WAITS)
    await start()
    assert await database.value(EFFECTS) == ["a1"]

    await operate(database, "rewind", "billing")
    await (await start()).work()

    assert await database.value(EFFECTS) == ["a1", "a2", "a3"]


@pytest.mark.parametrize("release", ACCEPTING)
@pytest.mark.parametrize("state", ["accepted"])
async def test_restored_acceptance_is_void_and_is_no_loss(start, database):
    await operate(database, "status")

    assert (await start()).continuity.loss == Loss.BEHIND


@pytest.mark.parametrize("release", [previous_release()])
@pytest.mark.parametrize("state", ["backup"])
async def test_loss_that_the_previous_release_accepted_stops_nothing(
    start, database, tmp_path
):
    """An acceptance names its server and transaction, so no recording can show this."""
    with tarfile.open(FOLDER / previous_release() / LIBRARY) as archive:
        archive.extractall(tmp_path, filter="data")
    accept = "inbox", "rewind", "billing", "--accept-loss", "--dsn", database.dsn
    python("-P", "-m", "walferry", *accept, env={"PYTHONPATH": tmp_path})

    await (await start()).work()

    assert await database.value(EFFECTS) == ["a1", "a3"]


@pytest.mark.parametrize("state", ["held"])
async def test_held_event_names_its_groups_and_has_only_its_own_headers(database):
    stored = await database.value("SELECT headers::text FROM walferry_inbox_failed")

    assert states.load_groups(stored, "") == {"shop"}
    assert states.ignored_mark("", "other") in stored
    assert states.load_headers(stored)[0] == (("id", b"h1"), ("type", b"Placed"))
