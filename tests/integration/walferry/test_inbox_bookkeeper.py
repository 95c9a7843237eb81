"""What ``Bookkeeper`` and ``Continuity`` allow, step by step, on a fake Kafka group."""

import asyncio
from contextlib import AsyncExitStack

import pytest
from psycopg_pool import AsyncConnectionPool

from tests.servers.postgres_copies import base_backup
from tests.servers.proxy import Proxy
from tests.services.fake_group import FIRST, PARTITIONS, SECOND, Group, Member
from tests.services.kafka_consumers import EFFECTS, TABLES
from tests.services.lost_commits import USAGE, back_up, operate, ordinary_role, restore
from tests.waiting import eventually
from walferry import Inbox, TransientError, UsageError
from walferry.inbox.operating.loss import Loss

pytestmark = pytest.mark.postgres
OUTBOX = "CREATE TABLE outbox ()"


@pytest.fixture
async def database(source_of):
    """Unlike that of the other tests, it has no outbox."""
    source = await source_of()
    await source.execute(f"{Inbox.create_table()}; {TABLES}")
    return source


@pytest.fixture
def group():
    return Group()


@pytest.fixture
async def start(group, database):
    """Starts an instance, which does all that it can."""

    async def started(
        assigned=PARTITIONS, *, name="billing", dsn=database.dsn, has_bookkeeper=True
    ):
        pool = AsyncConnectionPool(dsn, min_size=1, open=False)
        await stack.enter_async_context(pool)
        member = Member(group, pool, assigned, name, has_bookkeeper=has_bookkeeper)
        await member.work()
        return member

    async with AsyncExitStack() as stack:
        yield started


@pytest.fixture
def consume(group):
    async def consumed(member, *names, partition=FIRST):
        group.send(*names, partition=partition)
        await member.work()

    return consumed


@pytest.fixture
async def before_the_restore(start, consume, database):
    """An instance that has applied a1, which the backup has, and a2, which it lacks."""
    member = await start()
    await consume(member, "a1")
    await back_up(database)
    await consume(member, "a2")
    return member


@pytest.mark.usefixtures("before_the_restore")
async def test_restart_goes_on_from_the_committed_offset(start, group, database):
    group.send("a3")

    await start()

    assert await database.value(EFFECTS) == ["a1", "a2", "a3"]
    assert group.offset() == 3


@pytest.mark.usefixtures("before_the_restore")
@pytest.mark.parametrize(
    ("options", "effects"),
    [([], ["a1", "a2", "a3"]), (["--accept-loss"], ["a1", "a3"])],
    ids=["rewind", "accept"],
)
async def test_restart_after_a_restore_waits_for_the_decision(
    start, group, database, options, effects
):
    await restore(database)
    group.send("a3")

    assert (await start()).continuity.loss == Loss.BEHIND
    assert (await database.value(EFFECTS), group.offset()) == (["a1"], 2)

    await operate(database, "rewind", "billing", *options)
    await (await start()).work()

    assert (await database.value(EFFECTS), group.offset()) == (effects, 3)


async def test_running_instance_waits_after_a_restore(
    before_the_restore, consume, group, database
):
    await restore(database)

    await consume(before_the_restore, "a3")

    assert before_the_restore.continuity.loss == Loss.BEHIND
    assert (await database.value(EFFECTS), group.offset()) == (["a1"], 2)


@pytest.mark.usefixtures("before_the_restore")
async def test_loss_stops_the_owner_of_another_partition_too(start, group, database):
    await restore(database)
    group.send("b1", partition=SECOND)

    assert (await start([SECOND])).continuity.loss == Loss.BEHIND
    assert await database.value(EFFECTS) == ["a1"]


@pytest.mark.usefixtures("before_the_restore")
async def test_nothing_is_applied_before_its_partition_is_compared(
    start, group, database
):
    await restore(database)
    group.send("a3")
    group.is_down = True

    member = await start()

    assert member.continuity.outage
    assert await database.value(EFFECTS) == ["a1"]


async def test_rewind_is_rejected_if_a_partition_has_no_bookmark_in_the_backup(
    start, consume, database
):
    member = await start([FIRST])
    await consume(member, "a1")
    await back_up(database)
    member.assigned.add(SECOND)
    await consume(member, "a2")
    await consume(member, "b1", partition=SECOND)
    await restore(database)

    assert (await start()).continuity.loss == Loss.NO_BOOKMARK
    await operate(database, "rewind", "billing", code=USAGE)


async def test_offsets_are_committed_after_another_instance_has_changed_the_bookmark(
    start, consume, group
):
    member = await start()
    await consume(member, "a1")
    group.commits[FIRST] = 0, ""  # a reset, which the other instance adopts
    await start()

    await consume(member, "a2")

    assert (member.continuity.loss, group.offset()) == (None, 2)


async def test_offset_is_not_committed_before_its_bookmark(
    start, consume, group, database
):
    member = await start()
    await consume(member, "a1")
    await database.execute(
        "ALTER TABLE walferry_inbox_offsets ADD CHECK (last_offset < 2)"
    )

    with pytest.raises(Exception, match="check constraint"):
        await consume(member, "a2")

    assert (await database.value(EFFECTS), group.offset()) == (["a1", "a2"], 1)


async def test_failed_commit_is_repeated_and_is_no_loss(start, consume, group):
    member = await start()
    group.is_down = True
    await consume(member, "a1")
    assert not group.commits
    group.is_down = False

    await member.work()

    assert ((await start()).continuity.loss, group.offset()) == (None, 1)


async def test_interrupted_first_commit_hides_no_later_restore(
    start, consume, group, database
):
    member = await start()
    await back_up(database)
    group.is_down = True
    await consume(member, "a1")
    group.is_down = False
    await consume(await start(), "a2")

    await restore(database)

    assert (await start()).continuity.loss == Loss.BEHIND


@pytest.mark.usefixtures("before_the_restore")
async def test_restore_that_lacks_only_ignored_events_is_no_loss(
    start, consume, group, database
):
    member = await start()
    await consume(member, "b1", partition=SECOND)
    await consume(member, "a3")
    await back_up(database)
    for partition in PARTITIONS:
        group.send("viewed", partition=partition)
        member.ignore()
        await member.work()
    assert [*map(group.offset, PARTITIONS)] == [4, 2]
    await restore(database)

    await consume(await start(), "a4")
    assert await database.value(EFFECTS) == ["a1", "a2", "b1", "a3", "a4"]

    await restore(database)
    assert (await start()).continuity.loss == Loss.BEHIND


async def test_offset_of_a_revoked_partition_is_not_committed(start, consume, group):
    member = await start()
    group.is_down = True
    await consume(member, "a1")
    member.assigned.remove(FIRST)
    group.is_down = False

    await member.work()

    assert not group.commits


@pytest.mark.parametrize("keeps_metadata", [False, True], ids=["reset", "mirror"])
async def test_moved_offset_is_no_loss_but_outdates_the_backup(
    start, consume, group, database, keeps_metadata
):
    await consume(await start(), "a1")
    await back_up(database)
    group.send("skipped", "a2")
    group.commits[FIRST] = 2, group.commits[FIRST][1] * keeps_metadata

    await start()
    assert await database.value(EFFECTS) == ["a1", "a2"]
    await restore(database)

    assert (await start()).continuity.loss == Loss.NO_BOOKMARK


@pytest.mark.usefixtures("before_the_restore")
@pytest.mark.parametrize(("first", "loss"), [(2, None), (3, Loss.DELETED)])
async def test_expired_offsets_are_a_loss_only_with_unread_records(
    start, group, first, loss
):
    group.send("a3")
    group.commits.clear()
    group.first[FIRST] = first

    assert (await start()).continuity.loss == loss


@pytest.mark.usefixtures("before_the_restore")
async def test_second_service_is_rejected_but_a_renamed_one_is_not(
    start, group, database
):
    group.send("a3")
    with pytest.raises(UsageError, match=r"own group\.id"):
        await start([SECOND], name="shipping")

    await database.execute("UPDATE walferry_inbox SET consumer = 'shipping'")
    await start(name="shipping")

    assert await database.value(EFFECTS) == ["a1", "a2", "a3"]


async def test_offsets_are_committed_without_the_table_of_bookmarks(
    start, consume, group, database
):
    await database.execute("DROP TABLE walferry_inbox_offsets")

    await consume(await start(), "a1")

    assert group.commits == {FIRST: (1, "")}


@pytest.mark.parametrize(
    ("policy", "has_label"), [("consumer = 'billing'", False), ("true", True)]
)
@pytest.mark.parametrize("is_running", [False, True])
async def test_row_level_security_decides_only_whether_there_are_bookmarks(  # noqa: PLR0917
    start, consume, group, database, caplog, policy, has_label, is_running
):
    dsn = await ordinary_role(database)
    member = is_running and await start(dsn=dsn)
    await database.execute(
        "ALTER TABLE walferry_inbox_offsets ENABLE ROW LEVEL SECURITY;"
        f" CREATE POLICY own ON walferry_inbox_offsets USING ({policy})"
    )

    await consume(member or await start(dsn=dsn), "a1")

    offset, label = group.commits[FIRST]
    assert (offset, bool(label)) == (1, has_label)
    assert ("keeps no bookmarks" in caplog.text) != has_label


@pytest.mark.parametrize(
    ("sql", "effects"), [("SELECT", ["a1", "a2", "a3"]), (OUTBOX, ["a1"])]
)
async def test_commit_that_is_reported_during_the_check_of_a_new_server_is_checked_too(
    start, consume, group, database, sql, effects
):
    """It is read again, unless an outbox may have lost the change that it reports."""
    await database.execute(sql)
    member = await start()
    await consume(member, "a1")
    await back_up(database)
    group.send("a2", "a3")
    report_a2 = await member.attempt()
    await restore(database)
    with pytest.raises(TransientError):
        await member.attempt()

    report_check = await member.continuity.chore()
    report_a2()
    report_check()
    await member.work()

    assert await database.value(EFFECTS) == effects


async def test_without_bookmarks_an_instance_leaves_the_others_time_to_report_a_loss(
    start, consume, database
):
    await back_up(database)
    loser = await start([FIRST], has_bookkeeper=False)
    other = await start([SECOND], has_bookkeeper=False)
    await consume(loser, "a1")
    await restore(database)

    await consume(other, "b1", partition=SECOND)
    await other.do_chore()
    assert not other.continuity.allows_handlers()
    await loser.do_chore()
    await other.do_chore()

    assert other.continuity.loss == Loss.NO_BOOKMARK
    assert await database.value(EFFECTS) == []


@pytest.mark.parametrize("has_bookkeeper", [False, True])
async def test_start_in_an_outage_waits_for_the_others_unless_bookmarks_judge(
    group, database, has_bookkeeper
):
    """The loop sees no error. The pool's third attempt is after three seconds."""
    group.send("a1")
    async with Proxy("127.0.0.1", database.server.port) as proxy:
        await proxy.cut()
        dsn = database.dsn_through(proxy)
        async with AsyncConnectionPool(dsn, min_size=1, open=False) as pool:
            member = Member(
                group, pool, PARTITIONS, "billing", has_bookkeeper=has_bookkeeper
            )
            await eventually(lambda: pool.get_stats().get("connections_errors", 0) > 1)
            await proxy.restore()
            await pool.wait()

            await member.work()

    assert member.continuity.server.name
    assert await database.value(EFFECTS) == ["a1"] * has_bookkeeper


async def test_lagging_standby_is_not_taken_for_a_loss(
    start, consume, group, source_of, private_postgres
):
    """With an outbox, a single id that seems lost would make the consumer wait."""
    primary = await asyncio.to_thread(private_postgres)
    database = await source_of(server=primary)
    await database.execute(f"{Inbox.create_table()}; {TABLES}; {OUTBOX}")
    async with AsyncExitStack() as stack:
        proxy = await stack.enter_async_context(Proxy("127.0.0.1", primary.port))
        member = await start(dsn=database.dsn_through(proxy))
        standby = await asyncio.to_thread(base_backup, primary)
        stack.callback(standby.close)
        standby.put("standby.signal", "")
        await asyncio.to_thread(standby.start)
        await consume(member, "a1")

        async def moves_to(server, has_arrived):
            async def works():
                await member.work()
                return has_arrived()

            proxy.redirect(server.port)
            await member.disconnect()
            await eventually(works)

        await moves_to(standby, lambda: "ReadOnly" in (member.continuity.error or ""))
        group.send("a2")
        await moves_to(primary, lambda: member.continuity.loss or group.offset() == 2)

    assert member.continuity.loss is None
    assert await database.value(EFFECTS) == ["a1", "a2"]
