"""Outbox tables are upgraded without a rewrite, and every insert keeps working."""

import asyncio
import io
import uuid
from contextlib import closing

import psycopg
import pytest
import sqlalchemy
from alembic.autogenerate import (
    compare_metadata,
    produce_migrations,
    render_python_code,
)
from alembic.migration import MigrationContext
from alembic.operations import Operations
from django.apps import apps
from django.core.management import call_command
from django.db import connections
from sqlalchemy.orm import Session, registry

from tests.services.transactions import known_to_django, uri
from tests.waiting import eventually
from walferry import UsageError, emit
from walferry.alembic import index_outbox, upgrade_outbox
from walferry.outbox import create_table
from walferry.sqlalchemy import outbox_table
from walferry.upgrade import age_index_migration, upgrade_statements

pytestmark = pytest.mark.postgres

OLD = """CREATE TABLE {} (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregatetype text NOT NULL,
    aggregateid text NOT NULL, type text NOT NULL, payload jsonb, headers jsonb,
    created_at timestamptz NOT NULL DEFAULT now())"""
INSERT = "INSERT INTO {} VALUES (gen_random_uuid(), 'order', '1', 'Placed', '1')"
CACHED = "ALTER TABLE outbox ADD seq bigserial; ALTER SEQUENCE outbox_seq_seq CACHE 9"
ORDER = "SELECT txid > '0', seq FROM outbox ORDER BY seq"
ODD = '''"O'dd $walferry$ :a %s"'''


@pytest.fixture
async def dsn(source_of):
    return (await source_of()).dsn


@pytest.fixture
def db(dsn):
    with psycopg.connect(dsn, autocommit=True) as connection:
        yield connection


@pytest.fixture
def role(db):
    name = f"writer_{uuid.uuid4().hex}"
    db.execute(f"CREATE ROLE {name}; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    yield name
    db.execute(f"RESET ROLE; DROP OWNED BY {name}; DROP ROLE {name}")


@pytest.fixture
def engine(dsn):
    url = uri(dsn, "postgresql+psycopg")
    return sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)


def upgrade(db, *tables):
    files = "SELECT oid, relfilenode FROM pg_class WHERE relkind = 'r' ORDER BY 1"
    before = db.execute(files).fetchall()
    for statement in upgrade_statements(db, tables):
        db.execute(statement)
    assert db.execute(files).fetchall() == before
    assert upgrade_statements(db, tables) == []


def insert_as(db, role, *tables):
    for table in tables:
        db.execute(f"GRANT INSERT ON {table} TO {role}; SET ROLE {role}")
        db.execute(INSERT.format(table) + "; RESET ROLE")


def test_new_table_needs_no_upgrade(db, role):
    db.execute(create_table())
    insert_as(db, role, "outbox")

    assert upgrade_statements(db) == []
    assert db.execute(ORDER).fetchall() == [(True, 1)]


def test_existing_rows_get_seq_zero_and_new_rows_are_numbered(db, role):
    db.execute(OLD.format("outbox"))
    insert_as(db, role, "outbox", "outbox")

    upgrade(db, "outbox")

    insert_as(db, role, "outbox")
    assert db.execute(ORDER).fetchall() == [(False, 0), (False, 0), (True, 1)]


def test_partitions_accept_direct_inserts_and_get_one_index(db, role):
    db.execute(OLD.format("outbox") + " PARTITION BY RANGE (id)")
    db.execute("CREATE TABLE mid PARTITION OF outbox DEFAULT PARTITION BY RANGE (id)")
    db.execute("CREATE TABLE leaf PARTITION OF mid DEFAULT")

    upgrade(db, "outbox")

    insert_as(db, role, "outbox", "leaf")
    assert db.execute(ORDER).fetchall() == [(True, 1), (True, 2)]
    indexes = "SELECT count(*) FROM pg_indexes WHERE indexdef LIKE '%(txid, seq)'"
    assert db.execute(indexes).fetchone() == (3,)


def test_shared_sequence_continues_from_an_existing_identity_column(db, role):
    db.execute(f"{create_table()} CREATE SCHEMA {ODD}; {OLD.format(ODD + '.b')}")
    insert_as(db, role, "outbox", "outbox")

    upgrade(db, f"{ODD}.b", "outbox")

    db.execute(INSERT.format(f"{ODD}.b"))
    insert_as(db, role, "outbox")
    assert [seq for _, seq in db.execute(ORDER)] == [1, 2, 4]
    assert upgrade_statements(db, ["outbox", f"{ODD}.b"]) == []


def test_interrupted_index_build_is_replaced(db, dsn):
    db.execute(OLD.format("outbox"))
    columns, index = upgrade_statements(db)
    db.execute(columns)
    with psycopg.connect(dsn) as writer:
        writer.execute(INSERT.format("outbox"))
        db.execute("SET lock_timeout = 10")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            db.execute(index)
    db.execute("RESET lock_timeout")

    upgrade(db, "outbox")

    assert not db.execute("SELECT 1 FROM pg_index WHERE NOT indisvalid").fetchall()


async def test_migration_waits_for_the_build_of_a_killed_one(db, dsn, engine):
    db.execute(OLD.format("outbox"))
    (build,) = age_index_migration(db, ["outbox"])
    waiting = """SELECT 1 FROM pg_stat_activity
                  WHERE datname = current_database() AND wait_event = ANY (%s)"""
    with psycopg.connect(dsn) as report:
        report.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        with closing(psycopg.connect(dsn, autocommit=True)) as killed:
            killed.pgconn.send_query(build.encode())
            await eventually(lambda: db.execute(waiting, [["virtualxid"]]).rowcount)

        repeated = asyncio.create_task(asyncio.to_thread(migrate, engine))
        await eventually(lambda: db.execute(waiting, [["PgSleep"]]).rowcount)
    await repeated

    assert age_indexes(db) == [True]


@pytest.mark.parametrize("column", ["txid text", "seq int", "seq bigint"])
def test_conflicting_application_column_is_rejected_with_a_remedy(db, column):
    db.execute(f"{OLD.format('outbox')}; ALTER TABLE outbox ADD {column}")

    with pytest.raises(UsageError, match="its own column") as raised:
        upgrade_statements(db)

    db.execute(str(raised.value).partition("run: ")[2])
    upgrade(db, "outbox")


def test_django_model_works_before_and_after_the_migration(db, dsn):
    db.execute(OLD.format("outbox"))
    with known_to_django(dsn) as alias:
        events = apps.get_model("walferry.OutboxEvent").objects.using(alias)
        events.create()
        call_command("migrate", "walferry", database=alias, verbosity=0)
        events.create()

    assert db.execute(ORDER).fetchall() == [(False, 0), (True, 1)]
    assert age_indexes(db) == [True]
    assert upgrade_statements(db) == []


@pytest.mark.parametrize("schema", ["shop", "public"])
def test_django_migrates_without_owning_public(db, dsn, role, caplog, schema):
    db.execute(f"CREATE SCHEMA shop AUTHORIZATION {role}")
    if schema == "public":
        db.execute(f"{OLD.format('outbox')}; GRANT INSERT ON outbox TO {role}")
    with known_to_django(dsn) as alias, connections[alias].cursor() as cursor:
        cursor.execute(f"SET ROLE {role}; SET search_path = shop")
        call_command("migrate", "walferry", database=alias, verbosity=0)
        table = f"{schema}.outbox"
        emit(connections[alias], "order", 1, "Placed", {}, table=table, autocommit=True)

    assert ("cdc init --upgrade" in caplog.text) == (schema == "public")


def test_sqlalchemy_model_works_before_and_after_the_migration(db, engine):
    db.execute(OLD.format("outbox"))
    models, row = registry(), type("Row", (), {})
    models.map_imperatively(row, outbox_table(models.metadata))

    for _ in range(2):
        with Session(engine) as session, session.begin():
            session.add(row(aggregatetype="order", aggregateid="1", type="Placed"))
            context = MigrationContext.configure(session.connection())
            assert compare_metadata(context, models.metadata) == []
        with engine.connect() as connection:
            context = MigrationContext.configure(connection)
            with context.begin_transaction():
                upgrade_outbox(Operations(context))

    assert db.execute(ORDER).fetchall() == [(False, 0), (True, 1)]
    assert age_indexes(db) == [True]


def test_autogenerated_migration_creates_the_columns(db, engine):
    metadata = sqlalchemy.MetaData()
    outbox_table(metadata)
    with engine.begin() as connection:
        context = MigrationContext.configure(connection)
        script = produce_migrations(context, metadata)
        code = render_python_code(script.upgrade_ops, migration_context=context)
        names = {"op": Operations(context), "sa": sqlalchemy}
        exec(f"if True: {code}", names | vars(sqlalchemy.dialects))  # noqa: S102

    assert upgrade_statements(db) == []
    assert age_indexes(db) == [True]
    assert "drop_table" in render_python_code(script.downgrade_ops)


def test_offline_migration_prints_the_upgrade(db):
    db.execute(OLD.format("outbox"))
    output = io.StringIO()
    options = {"as_sql": True, "output_buffer": output, "transactional_ddl": False}
    context = MigrationContext.configure(dialect_name="postgresql", opts=options)

    upgrade_outbox(Operations(context))
    index_outbox(Operations(context))

    for statement in output.getvalue().split("\n\n"):
        db.execute(statement)
    assert age_indexes(db) == [True]
    assert upgrade_statements(db) == []


def age_indexes(db):
    """Return whether each index that begins with created_at is valid."""
    query = "SELECT indisvalid FROM pg_index WHERE pg_get_indexdef(indexrelid) ~ %s"
    return [is_valid for (is_valid,) in db.execute(query, [r"\(created_at"])]


def migrate(engine, *tables):
    with engine.connect() as connection:
        context = MigrationContext.configure(connection)
        with context.begin_transaction():
            index_outbox(Operations(context), *tables)


def test_each_new_table_gets_one_age_index(db):
    names = ["outbox", "x" * 62 + "a", "x" * 62 + "b", ODD, '"$$ $name$"']

    for name in names * 2:
        db.execute(create_table(name), prepare=True)

    assert age_indexes(db) == [True] * len(names)
    db.execute("CREATE INDEX outbox_created_at_idx ON outbox (created_at)")


def test_create_table_does_not_index_an_existing_table(db):
    db.execute(OLD.format("outbox"))

    db.execute(create_table())

    assert age_indexes(db) == []


@pytest.mark.parametrize("has_own", [False, True])
def test_create_all_makes_one_age_index(db, engine, has_own):
    table = outbox_table(sqlalchemy.MetaData())
    if has_own:
        sqlalchemy.Index("own", table.c.created_at)

    table.metadata.create_all(engine)

    assert age_indexes(db) == [True]


@pytest.mark.parametrize(
    ("index", "is_enough"),
    [
        ("(created_at DESC, id)", True),
        ("(id, created_at)", False),
        ("(created_at) WHERE type = 'a'", False),
        ("USING brin (created_at)", False),
    ],
)
def test_equivalent_age_index_is_not_duplicated(db, index, is_enough):
    db.execute(f"{OLD.format('outbox')}; CREATE INDEX ON outbox {index}")

    assert (age_index_migration(db, ["outbox"]) == []) == is_enough


def test_table_without_a_time_column_gets_no_age_index(db):
    db.execute("CREATE TABLE a (); CREATE TABLE b (created_at text)")

    assert age_index_migration(db, ["a", "b"]) == []


def test_interrupted_age_index_is_replaced(db, dsn, engine):
    db.execute(OLD.format(ODD))
    (index,) = age_index_migration(db, [ODD])
    with psycopg.connect(dsn) as writer:
        writer.execute(INSERT.format(ODD))
        db.execute("SET lock_timeout = 10")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            db.execute(index)
    assert age_indexes(db) == [False]

    migrate(engine, ODD)

    assert age_indexes(db) == [True]


async def test_migration_outlasts_the_sessions_time_limit(db, dsn):
    db.execute(f"{OLD.format('outbox')}; SET lock_timeout = 1")

    await beside_writers(db, dsn, age_index_migration(db, ["outbox"]))

    assert age_indexes(db) == [True]
    assert db.execute("SHOW lock_timeout").fetchone() == ("1ms",)


async def test_partitioned_table_only_attaches_and_lets_writers_pass(db, dsn):
    db.execute(OLD.format("outbox") + " PARTITION BY RANGE (id)")
    db.execute("CREATE TABLE leaf PARTITION OF outbox DEFAULT")
    db.execute("CREATE INDEX ON leaf (created_at, id)")
    leaf, parent = age_index_migration(db, ["outbox"])
    db.execute(leaf)

    await beside_writers(db, dsn, [parent])

    assert age_indexes(db) == [True] * 3
    assert age_index_migration(db, ["outbox"]) == []


@pytest.mark.parametrize(
    ("schema", "tables", "first"),
    [
        (OLD.format("billing"), ["outbox", "billing"], INSERT.format("billing")),
        ("CREATE TABLE child () INHERITS (outbox)", ["outbox"], INSERT.format("child")),
        (
            CACHED,
            ["outbox"],
            "SELECT FROM outbox",
        ),
    ],
    ids=["tables", "child", "sequence"],
)
async def test_upgrade_gives_way_to_a_writer_that_locks_in_another_order(
    db, dsn, schema, tables, first
):
    db.execute(f"{OLD.format('outbox')}; {schema}")
    columns, *_ = upgrade_statements(db, tables)
    waits = f"SELECT pg_blocking_pids({db.info.backend_pid}) <> '{{}}'"
    with psycopg.connect(dsn) as writer:
        writer.execute(first)
        task = asyncio.create_task(asyncio.to_thread(db.execute, columns))
        await eventually(
            lambda: writer.execute(waits).fetchone()[0], what="a lock wait"
        )
        writer.execute(INSERT.format("outbox"))
    await task

    assert db.execute("SELECT count(txid) FROM ONLY outbox").fetchone() == (1,)


async def beside_writers(db, dsn, statements):
    """Run statements that wait for one writer, while another one must get through."""
    waits = f"SELECT pg_blocking_pids({db.info.backend_pid}) <> '{{}}'"
    with psycopg.connect(dsn) as slow, psycopg.connect(dsn, autocommit=True) as quick:
        slow.execute(INSERT.format("outbox"))
        task = asyncio.create_task(asyncio.to_thread(list, map(db.execute, statements)))
        await eventually(lambda: quick.execute(waits).fetchone()[0], what="a lock wait")
        quick.execute(f"SET lock_timeout = '20s'; {INSERT.format('outbox')}")
    await task


def test_age_index_migration_skips_sqlite():
    migrate(sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool))
