"""Events of an aggregate are applied in the order of their versions, without gaps."""

import pytest

from tests.services.transactions import LIBRARIES, opened, result
from walferry import Inbox, UsageError
from walferry.errors import VersionMissing
from walferry.inbox import Message
lazy from tests.servers.postgres import Source

pytestmark = pytest.mark.postgres


@pytest.fixture
async def billing(database: Source) -> Source:
    """The database of a consumer."""
    await database.execute(Inbox.create_table())
    return database


@pytest.mark.parametrize("library", LIBRARIES)
async def test_only_the_next_version_is_applied(billing: Source, library: str) -> None:
    inbox = Inbox("billing")

    async def expect(version: int, *, skip_gap: bool = False) -> bool:
        async with opened(library, billing.dsn) as connection:
            found = inbox.expect_version(connection, 7, version, skip_gap=skip_gap)
            return bool(await result(found))

    with pytest.raises(VersionMissing, match="after version 1,"):
        await expect(2)
    applied = [await expect(version) for version in (1, 2, 1, 2, 3)]
    assert applied == [True, True, False, False, True]
    with pytest.raises(VersionMissing, match="version 5 of '7' arrived"):
        await expect(5)
    assert await expect(5, skip_gap=True)
    assert not await expect(4)


async def test_version_zero_raises_instead_of_being_skipped(
    billing: Source,
) -> None:
    """Some producers count from 0, and that event would look like an old one."""
    async with opened("asyncpg", billing.dsn) as connection:
        with pytest.raises(UsageError, match=r"pass version \+ 1$"):
            await Inbox("billing").expect_version(connection, 7, 0)


async def test_early_event_is_parked_until_the_gap_is_filled(
    billing: Source,
) -> None:
    """Other events, including those of the same key, continue meanwhile."""
    inbox = Inbox("billing", attempts=1, park_key=False)
    applied = []

    async def handle(message: Message) -> None:
        version = int(message.header("version") or 0)
        trouble = None
        try:
            async with opened("asyncpg", billing.dsn) as connection:
                is_new = await inbox.take(connection, message)
                if is_new and await inbox.expect_version(connection, "7", version):
                    applied.append(version)
        except VersionMissing as error:
            trouble = error
        if trouble:
            async with opened("asyncpg", billing.dsn) as connection:
                assert await inbox.failed(connection, message, trouble)

    for version in (1, 3, 4, 2):
        headers = (("id", b"event %d" % version), ("version", b"%d" % version))
        await handle(Message(topic="orders", key=b"7", headers=headers))
    assert applied == [1, 2]
    async with opened("asyncpg", billing.dsn) as connection:
        parked = await inbox.parked(connection)
    for message in parked:
        await handle(message)
    assert applied == [1, 2, 3, 4]
