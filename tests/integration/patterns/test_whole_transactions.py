"""The programs in examples/transfers apply transfers whole and in order."""

import asyncio

import psycopg
import pytest

from examples.transfers.bank import transfer
from tests.services.patterns import Programs, example, publish_backlog, returns

pytestmark = [pytest.mark.postgres, pytest.mark.kafka]

FOLDER = "examples/transfers"
LEDGERS = [f"ledger{number}" for number in range(12)]
# Money enters a ledger from its cash account, which alone may be negative.
BANK = """
CREATE TABLE ledger (id text PRIMARY KEY);
CREATE TABLE account (
    account text PRIMARY KEY,
    cents bigint CHECK (cents >= 0 OR account LIKE '%cash')
);
"""
# Records the lowest balance and the sum of all, at each commit that changes one.
WITNESS = """
CREATE TABLE seen (lowest bigint, total bigint);
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO seen
    SELECT min(cents) FILTER (WHERE account NOT LIKE '%cash'), sum(cents) FROM balance;
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER note AFTER INSERT OR UPDATE ON balance
INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note()
"""
BALANCES = "SELECT jsonb_object_agg(account, cents) FROM {}"


def pass_money_on(dsn, ledgers):
    """In each ledger, let every account spend at once all that it has received."""
    with psycopg.connect(dsn, autocommit=True) as connection:
        for payer, payee in (("cash", "ada"), ("ada", "bob"), ("bob", "cy")):
            for ledger in ledgers:
                accounts = f"{ledger} {payer}", f"{ledger} {payee}"
                transfer(connection, ledger, *accounts, 3000)


@pytest.fixture
def bank(service, tmp_path):
    async def make(**settings):
        relay = await service("ledger", **settings)
        await relay.source.execute(BANK + example(FOLDER, "tables.sql") + WITNESS)
        await relay.source.execute(
            "INSERT INTO ledger SELECT unnest(%s::text[])", LEDGERS
        )
        return relay, Programs(FOLDER, ["consumer.py"], tmp_path, relay)

    return make


async def assert_never_overdrawn(database):
    transfers = await database.value(
        "SELECT count(*) FROM outbox WHERE type = 'Transferred'"
    )
    await returns(database, "SELECT count(*) FROM walferry_inbox", transfers)
    expected = await database.value(BALANCES.format("account"))
    assert await database.value(BALANCES.format("balance")) == expected
    assert await database.fetch("SELECT * FROM seen WHERE lowest < 0") == []
    assert await database.fetch("SELECT DISTINCT total FROM seen") == [{"total": 0}]


async def test_payee_receives_money_before_spending_it(bank):
    relay, programs = await bank()
    await asyncio.to_thread(pass_money_on, relay.source.dsn, LEDGERS)

    async with relay.process(), programs.running("consumer.py"):
        await assert_never_overdrawn(relay.source)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["slot", "polling"])
async def test_two_instances_overdraw_no_account_in_a_backlog(bank, topics, kind):
    relay, programs = await bank(CDC_SOURCE=kind)
    database = relay.source

    async def write():
        writers = (
            asyncio.to_thread(pass_money_on, database.dsn, LEDGERS) for _ in range(3)
        )
        await asyncio.gather(*writers)

    await publish_backlog(relay, write, topics, "ledger")
    async with relay.process(), programs.sharing("consumer.py", database):
        await write()
        await assert_never_overdrawn(database)
