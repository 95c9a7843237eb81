"""The example of docs/whole-transactions.md applies a transfer whole or not at all."""

from collections import Counter

import pytest

from tests.guides import blocks
from tests.services.patterns import Programs, blocked, held, returns
from walferry import emit_many

pytestmark = [pytest.mark.postgres, pytest.mark.kafka]

PAGE = "docs/whole-transactions.md"
TABLES, OVERDUE = blocks(PAGE, "sql")
BALANCES = "SELECT coalesce(jsonb_object_agg(account, amount), '{}') FROM balance"
PENDING = "SELECT count(*) FROM pending_event"
SOURCES = ["slot", pytest.param("polling", marks=pytest.mark.slow)]
# The relay cannot map the first row, and the last one is too large for Kafka.
WITH_REJECTED_EVENTS = """
INSERT INTO outbox (aggregatetype, aggregateid, type, payload) VALUES
    ('illegal topic', 'bob', 'Credited', '{"amount": 30}'),
    ('checking', 'ada', 'Debited', '{"amount": -60}'),
    ('savings', 'eve', 'Credited',
     jsonb_build_object('amount', 30, 'note', repeat('x', 2000000)))
"""
CORRECTION = """
UPDATE outbox SET aggregatetype = 'savings', payload = payload - 'note'
WHERE aggregateid IN ('bob', 'eve')
"""
# Records the sum of all balances at each commit that changes one.
WITNESS = """
CREATE TABLE total (amount bigint);
CREATE FUNCTION note_total() RETURNS trigger LANGUAGE plpgsql
AS 'BEGIN INSERT INTO total SELECT sum(amount) FROM balance; RETURN NULL; END';
CREATE CONSTRAINT TRIGGER note_total AFTER INSERT OR UPDATE ON balance
INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note_total()
"""


@pytest.fixture
async def bank(service, tmp_path):
    relays = []

    async def make(aggregates=("checking", "savings"), **settings):
        relay = await service(*aggregates, **settings)
        await relay.source.execute(TABLES + WITNESS)
        relays.append(relay)
        return relay, Programs(PAGE, ["balances.py", "finish.py"], tmp_path, relay)

    yield make
    totals = await relays[0].source.value(
        "SELECT array_agg(DISTINCT amount) FROM total"
    )
    assert totals == [0], "a reader could see half a transfer"


async def transfer(relay, payer, *payees):
    """Move 30 to each payee in one transaction."""
    events = [("checking", payer, "Debited", {"amount": -30 * len(payees)})]
    events += [("savings", payee, "Credited", {"amount": 30}) for payee in payees]
    connection = await relay.source.open()
    async with connection.transaction():
        await emit_many(connection, events)


async def overdue(database):
    await database.execute(
        "UPDATE pending_transaction SET since = since - '11 min'::interval"
    )
    return [row["id"] for row in await database.fetch(OVERDUE)]


@pytest.mark.parametrize("kind", SOURCES)
async def test_transactions_span_topics_and_partitions(bank, topics, topic, kind):
    relay, programs = await bank(CDC_SOURCE=kind)
    expected = Counter()
    async with (
        relay.process(),
        programs.running("balances.py", group=topic),
        programs.running("balances.py", group=topic),
    ):
        for size in range(1, 21):  # beyond one hexadecimal digit
            payees = [f"payee{number}" for number in range(size)]
            await transfer(relay, f"payer{size % 4}", *payees)
            expected.update(
                dict.fromkeys(payees, 30) | {f"payer{size % 4}": -30 * size}
            )

        await returns(relay.source, BALANCES, dict(expected))

    assert await relay.source.value(PENDING) == 0
    records = await topics.read_to_end(f"{topic}.savings")
    assert {record.partition for record in records} == {0, 1, 2}


async def test_two_consumers_race_for_the_last_events(bank, topic):
    relay, programs = await bank()
    both = f'"{topic}.checking", "{topic}.savings"'
    for name in ("checking", "savings"):
        programs.edit("balances.py", both, f'"{topic}.{name}"', save_as=f"{name}.py")
    async with (
        relay.process(),
        programs.running("checking.py"),
        programs.running("savings.py"),
    ):
        async with held(relay.source, "pending_event", at_commit=True):
            await transfer(relay, "ada", "bob")
            await blocked(relay.source, 2)

        await returns(relay.source, BALANCES, {"ada": -30, "bob": 30})


@pytest.mark.parametrize("kind", SOURCES)
async def test_transaction_waits_for_its_parked_events(bank, kind):
    relay, programs = await bank(CDC_SOURCE=kind, CDC_ON_REFUSED="park")
    database = relay.source
    await database.execute(
        "ALTER TABLE balance ADD CONSTRAINT bug CHECK (account <> 'dan')"
    )
    async with relay.process(), programs.running("balances.py"):
        await database.execute(WITH_REJECTED_EVENTS)
        await transfer(relay, "ada", "cy")
        # The later transfer overtakes the earlier one, as the page warns.
        await returns(database, BALANCES, {"ada": -30, "cy": 30})
        assert len(await overdue(database)) == 1

        await database.execute(CORRECTION)
        await relay.succeeds("parked", "retry", "--all")
        settled = {"ada": -90, "bob": 30, "eve": 30, "cy": 30}
        await returns(database, BALANCES, settled)

        await transfer(relay, "fay", "dan")
        await returns(database, "SELECT count(*) FROM walferry_inbox_failed", 1)
        assert await database.value(PENDING) == 1
        await database.execute("ALTER TABLE balance DROP CONSTRAINT bug")
        await returns(database, BALANCES, settled | {"fay": -30, "dan": 30})

    assert await overdue(database) == []


@pytest.mark.parametrize("kind", SOURCES)
async def test_recovered_events_wait_for_the_script(bank, topics, topic, kind):
    relay, programs = await bank(["checking"], CDC_SOURCE=kind)
    database = relay.source
    async with relay.process() as process:
        await process.streaming()
        await transfer(relay, "ada", "bob")  # the credit waits for its topic
        await topics.read(f"{topic}.checking", 1)
    if kind == "slot":
        await database.drop_slot()
    else:
        await database.execute("TRUNCATE walferry_poll")
    await transfer(relay, "cy", "dan")
    await database.execute(WITH_REJECTED_EVENTS)
    await topics.create(f"{topic}.savings")
    await relay.succeeds("recover", "--yes", "--park")

    async with relay.process(), programs.running("balances.py"):
        await database.execute(CORRECTION)
        await relay.succeeds("parked", "retry", "--all")
        await transfer(relay, "fay", "gus")
        await returns(database, "SELECT count(*) FROM walferry_inbox", 9)
        assert await database.value(BALANCES) == {"fay": -30, "gus": 30}
        ids = await overdue(database)
        assert len(ids) == 2
        await programs.run("finish.py", *ids)

    paid = {"ada": -90, "cy": -30, "fay": -30}
    received = {"bob": 60, "dan": 30, "eve": 30, "gus": 30}
    assert await database.value(BALANCES) == paid | received
    assert await database.value(PENDING) == 0
