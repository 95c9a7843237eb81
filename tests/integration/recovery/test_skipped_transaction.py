"""The printed command skips only the transaction at which the relay stopped."""

import re
from typing import Any
lazy from collections.abc import Awaitable, Callable
lazy from pathlib import Path

import pytest

from tests.relays.process import RelayProcess, cdc, environment
from tests.relays.to_file import FileRelay, accepted_gap
from tests.servers.postgres import Source, connect
from tests.waiting import eventually
lazy from tests.servers.kafka import Topics

pytestmark = pytest.mark.postgres

INSERT = "INSERT INTO outbox (aggregatetype, aggregateid, type) VALUES"
NO_TOPIC = f"{INSERT} (NULL, 'bad', 't')"
# This byte is undefined in WIN1252, so it cannot be converted to UTF-8.
UNDECODABLE = f"{INSERT} ('o', convert_from('\\x81', 'WIN1252'), 't')"


async def commit_together(source: Source, bad: str) -> tuple[str, str]:
    """Commit one event just before a bad row, and one just after it."""
    links = [await connect(source.dsn) for _ in range(3)]
    ids = []
    for link, statement in zip(
        links,
        (f"{INSERT} ('o', 'before', 't')", bad, f"{INSERT} ('o', 'behind', 't')"),
        strict=True,
    ):
        await link.execute("BEGIN")
        cursor = await link.execute(f"{statement} RETURNING id::text".encode())
        ids += [row["id"] for row in await cursor.fetchall()]
    for link in links:
        # The three commit records are adjacent in the WAL.
        await link.execute("COMMIT")
        await link.close()
    return ids[0], ids[2]


@pytest.mark.parametrize("major", ["15", "18"])
async def test_only_the_unmappable_transaction_is_skipped(
    source_of: Callable[..., Awaitable[Source]], tmp_path: Path, major: str
) -> None:
    """Both the printed command and the commit LSN in the message work."""
    source = await source_of(major)
    await source.create_outbox()
    await source.execute("ALTER TABLE outbox ALTER aggregatetype DROP NOT NULL")
    shop = FileRelay(source=source, path=tmp_path / "events")
    for is_place in (False, True):
        before, behind = await commit_together(source, NO_TOPIC)
        async with shop.process(with_http=False) as relay:
            assert await relay.exited() == 5
        line = next(one for one in relay.log if one.get("event") == "giving_up")
        given = accepted_gap(line["remedy"])
        if is_place:
            given = re.findall(r"commits at (\S+)", line["at"])[0]
        assert before in shop.ids()
        assert behind not in shop.ids()

        code, out, err = await shop.cdc("adopt", "--yes", "--accept-gap", given)

        assert code == 0, err
        assert "and nothing else" in out
        async with shop.process() as relay:
            await relay.streaming()
            await shop.has(behind)
            assert await relay.stop() == 0
    assert len(shop.ids()) == len(set(shop.ids())) == 4


@pytest.mark.parametrize("major", ["15", "18"])
async def test_only_the_undecodable_transaction_is_skipped(
    source_of: Callable[..., Awaitable[Source]], tmp_path: Path, major: str
) -> None:
    source = await source_of(major)
    async with await connect(source.server.dsn("postgres")) as admin:
        await admin.execute(f'DROP DATABASE "{source.database}"'.encode())
        await admin.execute(
            f"CREATE DATABASE \"{source.database}\" ENCODING 'WIN1252'"
            " LOCALE 'C' TEMPLATE template0".encode()
        )
    await source.create_outbox()
    shop = FileRelay(source=source, path=tmp_path / "events")
    before, behind = await commit_together(source, UNDECODABLE)
    async with shop.process() as relay:

        async def is_stuck() -> bool:
            return (await relay.metric("walferry_state", state="stuck")) == 1.0

        await eventually(is_stuck, 30.0, what="it is called stuck")
        line = await relay.logged(event="stuck")
        assert await relay.stop() == 0
    assert shop.ids() == [before]
    await source.slot_at_rest()

    code, _out, err = await shop.cdc(
        "adopt", "--yes", "--accept-gap", accepted_gap(line["remedy"])
    )

    assert code == 0, err
    async with shop.process() as relay:
        await relay.streaming()
        await shop.has(behind)
        assert await relay.stop() == 0
    assert shop.ids() == [before, behind]


@pytest.mark.kafka
@pytest.mark.parametrize("refusal", ["too large", "no key", "illegal topic"])
async def test_only_the_rejected_transaction_is_skipped(
    source_of: Callable[..., Awaitable[Source]],
    kafka: Any,
    topics: Topics,
    topic: str,
    refusal: str,
) -> None:
    """The other events of its batch arrive."""
    source = await source_of("18")
    await source.create_outbox()
    await source.execute("ALTER TABLE outbox ALTER aggregateid DROP NOT NULL")
    await topics.create(topic, configs={"cleanup.policy": "compact"})
    settings = environment(
        source,
        CDC_KAFKA__BOOTSTRAP_SERVERS=kafka.bootstrap_servers,
        CDC_OUTBOX__TOPIC=topic + "{aggregatetype}",
        CDC_ON_REFUSED="stop",
    )
    values = {
        "too large": "('', 'bad', 't', to_jsonb(repeat('x', 1200000)))",
        "no key": "('', NULL, 't', '1')",
        "illegal topic": "(' /', 'bad', 't', '1')",
    }
    bad = "INSERT INTO outbox (aggregatetype, aggregateid, type, payload) VALUES"
    sent = [await source.insert_event("", key=f"before {n}") for n in range(3)]
    await source.execute(f"{bad} {values[refusal]}")
    sent += [await source.insert_event("", key=f"behind {n}") for n in range(3)]
    async with RelayProcess(settings, with_http=False) as relay:
        assert await relay.exited(40.0) == 5
    line = next(one for one in relay.log if one.get("event") == "giving_up")

    code, out, err = await cdc(
        "adopt",
        "--yes",
        "--accept-gap",
        accepted_gap(line["remedy"]),
        settings=settings,
    )

    assert code == 0, (out, err)
    async with RelayProcess(settings) as relay:
        await relay.streaming()
        records = await topics.read(topic, 6)
        assert await relay.stop() == 0
    records = await topics.read_to_end(topic)
    arrived = [dict(record.headers)["id"].decode() for record in records]
    assert list(dict.fromkeys(arrived)) == sent


@pytest.mark.kafka
async def test_rerunning_the_printed_command_skips_nothing_more(
    source_of: Callable[..., Awaitable[Source]],
    kafka: Any,
    topics: Topics,
    topic: str,
) -> None:
    """An earlier event that waits for its topic still arrives."""
    source = await source_of("18")
    await source.create_outbox()
    await source.execute("ALTER TABLE outbox ALTER aggregatetype DROP NOT NULL")
    await topics.create(f"{topic}.good")
    settings = environment(
        source,
        CDC_KAFKA__BOOTSTRAP_SERVERS=kafka.bootstrap_servers,
        CDC_OUTBOX__TOPIC=topic + ".{aggregatetype}",
        CDC_GRACE_S="1",
    )
    waiting = await source.insert_event("late")
    await source.insert_event("good")
    async with RelayProcess(settings, with_http=False) as relay:
        await topics.read(f"{topic}.good", 1)
        await source.execute(NO_TOPIC)
        assert await relay.exited(40.0) == 5
    line = next(one for one in relay.log if one.get("event") == "giving_up")
    given = accepted_gap(line["remedy"])
    place = re.findall(r"commits at (\S+)", line["at"])[0]

    for typed in (given, given, place):
        code, out, err = await cdc(
            "adopt", "--yes", "--accept-gap", typed, settings=settings
        )
        assert code == 0, err
        assert f"the transaction that commits at {place}" in out

    await topics.create(f"{topic}.late")
    async with RelayProcess(settings) as relay:
        await relay.streaming()
        (record,) = await topics.read(f"{topic}.late", 1)
        assert await relay.stop() == 0
    assert dict(record.headers)["id"].decode() == waiting
