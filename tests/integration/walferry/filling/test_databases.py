"""A fill works with every driver and pool, and through PgBouncer."""

import threading
from contextlib import AsyncExitStack

import psycopg
import pytest
from django.db import connections
from sqlalchemy import event, orm, select
from sqlalchemy.exc import DBAPIError

from tests.integration.walferry.test_inbox_process import DATABASES, engine
from tests.servers.pgbouncer import pgbouncer
from tests.services.filling import copy
from tests.services.transactions import known_to_django, result
from walferry.connections import Query
from walferry.transactions import ask, complete, is_async

pytestmark = pytest.mark.postgres

READ = "SELECT price FROM item WHERE id = $1"
WRITE = "INSERT INTO item VALUES ($1, $2)"
SETTINGS = """
SELECT jsonb_object_agg(name, setting) FROM pg_settings WHERE name !~ '^plpgsql'
"""


def rows(sql, *values, has_rows=True):
    return (yield Query(sql, values, has_rows=has_rows))


@pytest.fixture(params=[*DATABASES, "Django", "Django without autocommit"])
async def pair(request, services, monkeypatch):
    """The consumer's database and the producer's, in one library."""
    monkeypatch.setattr(connections, "_connections", threading.local())
    async with AsyncExitStack() as stack:
        both = []
        for dsn in services.search_dsn, services.shop_dsn:
            if request.param in DATABASES:
                both.append(await result(DATABASES[request.param](dsn)))
            else:
                both.append(connections[stack.enter_context(known_to_django(dsn))])
                both[-1].set_autocommit(request.param == "Django")
        yield both
        for opened in both:
            if hasattr(opened, "close"):
                await result(opened.close())


async def test_each_library_copies_from_the_snapshot_whose_ids_it_records(
    services, pair
):
    search, shop = pair
    services.stock(2)
    services.deliver(services.raise_price("1"))
    services.search.execute("DELETE FROM item")
    services.raise_price("3")
    included, later = [], []
    services.deliver(services.raise_price("3"), handler=lambda *_: 1 / 0)  # parked

    async def copy_one(connection, source, key):
        later.append(services.raise_price(key))
        if key == "1":
            included.append(services.raise_price("2"))
        [(price,)] = await ask(source, rows(READ, key))
        await ask(connection, rows(WRITE, key, price, has_rows=False))

    def copy_any(connection, source, keys):
        return complete(connection, copy_one(connection, source, *keys))

    async def asynchronous_keys():
        for key in "123":
            yield key

    keys = asynchronous_keys() if is_async(search) else list("123")
    options = {"batch_size": 1, "is_caught_up": False}
    filled = services.fill(keys, copy_any, search=search, shop=shop, **options)

    assert await result(filled) == 3
    services.search.execute("DELETE FROM walferry_inbox_failed")
    assert services.deliver(*included, *later) == ["duplicate", *["applied"] * 3]
    services.assert_equal()


async def test_session_does_not_copy_objects_that_it_has_loaded_before(services):
    class Base(orm.DeclarativeBase):
        pass

    class Item(Base):
        __tablename__ = "item"
        id: orm.Mapped[str] = orm.mapped_column(primary_key=True)
        price: orm.Mapped[int]

    def copy_objects(search, shop, keys):
        for item in shop.scalars(select(Item).where(Item.id.in_(keys))):
            search.add(Item(id=item.id, price=item.price))

    services.stock(1)
    with orm.Session(engine(services.shop_dsn), expire_on_commit=False) as shop:
        items = shop.scalars(select(Item)).all()
        shop.commit()
        services.raise_price("1")

        keys, search = [one.id for one in items], engine(services.search_dsn)
        services.fill(keys, copy_objects, search=orm.sessionmaker(search), shop=shop)

    services.assert_equal()


async def test_snapshot_that_a_hook_takes_before_the_lock_is_refused(services):
    shop = engine(services.shop_dsn).execution_options(
        isolation_level="REPEATABLE READ"
    )
    event.listen(shop, "begin", lambda begun: begun.exec_driver_sql("SELECT 1"))

    with pytest.raises(DBAPIError, match="before any query"):
        services.fill(["1"], lambda *_: None, shop=shop)


async def test_fill_through_pgbouncer_leaves_nothing_on_its_connections(services):
    events = [services.raise_price(str(key)) for key in range(20)]
    options = {"autocommit": True, "prepare_threshold": None}
    async with pgbouncer(services.shop_dsn, default_pool_size=1) as pooled:
        port = psycopg.conninfo.conninfo_to_dict(pooled)["port"]
        with (
            psycopg.connect(pooled, **options) as shop,
            psycopg.connect(services.search_dsn, port=port, **options) as search,
        ):
            before = [one.execute(SETTINGS).fetchone() for one in (shop, search)]
            services.fill(range(20), copy, search=search, shop=shop, batch_size=3)

            assert [
                one.execute(SETTINGS).fetchone() for one in (shop, search)
            ] == before

    assert set(services.deliver(*events)) == {"duplicate"}
    services.assert_equal()
