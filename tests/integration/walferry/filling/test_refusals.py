"""A fill refuses whatever could leave a wrong row, and then changes nothing."""

import asyncio
import uuid
from contextlib import closing, suppress
from dataclasses import replace

import psycopg
import psycopg2
import pytest
from psycopg_pool import ConnectionPool

from tests.servers.postgres_copies import standby_of
from tests.services.filling import copy, message
from tests.waiting import eventually
from walferry import Inbox, UsageError
from walferry.inbox.filling import unrecordable

pytestmark = pytest.mark.postgres


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(unrecordable, "PATIENCE_S", 0)


def fail(_connection, _event):
    raise KeyError


async def test_fill_waits_until_the_consumer_has_caught_up(services, caplog):
    caplog.set_level("INFO", "walferry.inbox")
    services.stock(1)
    event = services.raise_price("1")
    filling = asyncio.create_task(
        asyncio.to_thread(services.fill, ["1"], is_caught_up=False)
    )
    await eventually(lambda: "catch up" in caplog.text)

    assert services.deliver(event) == ["applied"]

    await filling
    services.assert_equal()


@pytest.mark.usefixtures("impatient")
async def test_one_lagging_partition_is_noticed_behind_many_newer_events(services):
    services.deliver(services.raise_price("1"))
    lagging = services.raise_price("lagging")
    services.emit_many(list(range(5000)))
    services.search.cursor().executemany(
        "INSERT INTO walferry_inbox VALUES ('search', %s)",
        services.shop.execute("SELECT id::text FROM outbox WHERE seq > 2"),
    )

    with pytest.raises(UsageError, match=lagging.id):
        services.fill(["1", "lagging"], is_caught_up=False)

    assert services.prices() == {"1": 1}


@pytest.mark.usefixtures("impatient")
async def test_consumer_that_has_received_nothing_is_refused(services):
    event = services.raise_price("1")

    with pytest.raises(UsageError, match=event.id):
        services.fill(["1"], is_caught_up=False)


@pytest.mark.usefixtures("impatient")
async def test_expired_and_overtaken_events_stop_neither_a_fill_nor_its_repeat(
    services,
):
    for key in "123":
        services.raise_price(key)  # the broker no longer has these
    services.deliver(services.raise_price("4"))
    services.raise_price("4")  # lost
    services.deliver(services.raise_price("4"))

    services.fill(["1"], is_caught_up=False)
    services.deliver(services.raise_price("4"))
    services.fill(["2", "3", "4"], is_caught_up=False)

    services.assert_equal()


@pytest.mark.parametrize("names", [{"aggregate_type": "Item"}, {"types": ["Raised"]}])
async def test_misspelt_names_are_refused(services, names):
    services.deliver(services.raise_price("1"))

    with pytest.raises(UsageError, match="no event"):
        services.fill(["1"], is_caught_up=False, **names)


@pytest.mark.parametrize("key", ["é".encode(), '"é"'.encode(), rb'"\u00e9"', None])
async def test_parked_event_without_an_outbox_row_stops_only_its_key(services, key):
    parked = replace(services.raise_price("é"), key=key)
    services.deliver(parked, message(uuid.uuid4(), "1", "Sold"), handler=fail)
    services.shop.execute("DELETE FROM outbox")

    with pytest.raises(UsageError, match=parked.id):
        services.fill(["é"])

    assert not services.prices()
    assert key is None or services.fill(["1"]) == 1


async def test_wrong_arguments_are_refused(services):
    services.raise_price("1")

    async def asynchronous(*_):
        pass

    async def asynchronous_keys():
        yield "1"

    def generator(*_):
        yield

    for wrong in (
        {"keys": "1"},
        {"keys": 1},
        {"keys": [None]},
        {"keys": services.shop.execute("SELECT id FROM item")},
        {"keys": asynchronous_keys()},
        {"types": "PriceRaised"},
        {"types": []},
        {"types": ["*"]},
        {"batch_size": 0},
        {"table": "missing"},
        {"table": "item"},
        {"function": asynchronous},
        {"function": generator},
        {"search": services.shop, "shop": services.shop},
        {"search": services.shop, "shop": services.search},
    ):
        with pytest.raises(UsageError):
            services.fill(**{"keys": ["1"]} | wrong)
    with pytest.raises(UsageError, match="id_of"):
        Inbox("search", id_of=str).fill(
            services.search, services.shop, copy, aggregate_type="a", types=[], keys=[]
        )

    assert not services.recorded()


async def test_synchronous_copy_is_refused_on_asynchronous_databases(services):
    services.raise_price("1")
    async with (
        await psycopg.AsyncConnection.connect(services.search_dsn) as search,
        await psycopg.AsyncConnection.connect(services.shop_dsn) as shop,
    ):
        with pytest.raises(UsageError, match="async def"):
            await services.fill(["1"], lambda *_: None, search=search, shop=shop)
        with pytest.raises(UsageError, match="both"):
            services.fill(["1"], search=search)

    assert not services.recorded()


async def test_keys_that_begin_a_transaction_are_refused(services):
    services.stock(1)
    with psycopg.connect(services.search_dsn) as search:

        def keys():
            yield from search.execute("SELECT '1'").fetchone()

        with pytest.raises(UsageError, match="already in"):
            services.fill(keys(), search=search)


@pytest.mark.parametrize("end", ["commit", "rollback"])
@pytest.mark.parametrize("place", [0, 1], ids=["consumer", "producer"])
async def test_copy_that_ends_a_transaction_is_undone(services, end, place):
    services.raise_price("1")

    def misbehave(*arguments):
        getattr(arguments[place], end)()
        arguments[0].cursor().execute("INSERT INTO item VALUES ('1', 1)")

    with (
        closing(psycopg2.connect(services.search_dsn)) as search,
        closing(psycopg2.connect(services.shop_dsn)) as shop,
        pytest.raises(UsageError, match="must not commit"),
    ):
        services.fill(["1"], misbehave, search=search, shop=shop)

    assert (services.prices(), services.recorded()) == ({}, 0)


async def test_copy_that_hides_its_failure_is_undone(services):
    services.raise_price("1")

    def roll_back(*_):
        raise psycopg.Rollback

    def swallow(_search, shop, _keys):
        with suppress(psycopg.Error):
            shop.execute("DELETE FROM item")

    for function in roll_back, swallow:
        with pytest.raises(UsageError, match="undone"):
            services.fill(["1"], function)

    assert not services.recorded()


async def test_row_that_a_policy_hides_is_not_deleted(services, topic):
    services.deliver(services.raise_price("1"))
    services.shop.execute(
        f"CREATE ROLE {topic}; GRANT SELECT ON item, outbox TO {topic};"
        f" SET ROLE {topic}"
    )
    try:
        services.fill(["1"], shop=services.shop)
        services.shop.execute(
            f"RESET ROLE; ALTER TABLE item ENABLE ROW LEVEL SECURITY; SET ROLE {topic}"
        )
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            services.fill(["1"], shop=services.shop)
    finally:
        services.shop.execute(f"RESET ROLE; DROP OWNED BY {topic}; DROP ROLE {topic}")

    services.assert_equal()


async def test_outbox_without_an_index_on_txid_is_refused(services):
    services.shop.execute("ALTER TABLE outbox DROP CONSTRAINT outbox_txid_seq_key")

    with pytest.raises(UsageError, match="cdc init --upgrade"):
        services.fill(["1"])


@pytest.mark.slow
async def test_standby_and_a_restart_of_the_producer_are_refused(
    services_of, private_postgres
):
    server = private_postgres()
    services = await services_of(server=server)
    with closing(standby_of(server)) as standby:
        standby.start()
        with (
            psycopg.connect(services.shop_dsn, port=standby.port) as replica,
            pytest.raises(UsageError, match="standby"),
        ):
            services.fill(["1"], shop=replica)

    def keys():
        yield "1"
        server.stop("fast")
        server.start()
        shop.check()
        search.check()
        yield "2"

    with (
        ConnectionPool(services.shop_dsn, min_size=1, open=False) as shop,
        ConnectionPool(services.search_dsn, min_size=1, open=False) as search,
        pytest.raises(RuntimeError, match="restarted"),
    ):
        services.fill(keys(), search=search, shop=shop, batch_size=1)
