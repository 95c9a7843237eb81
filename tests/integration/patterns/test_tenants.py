"""The recipes of docs/tenants.md keep tenants apart, also when one's event fails."""

import asyncio
import shlex
import sys
from contextlib import asynccontextmanager

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from cdc.errors import RequirementMissing
from cdc.local.processes import run
from tests.guides import blocks
from tests.servers.redis import redis_server
from tests.services.patterns import KafkaRelay, returns
from walferry.outbox import create_table

pytestmark = pytest.mark.postgres

ANNOUNCE, BILL, RELAYS = blocks("docs/tenants.md", "python")
(START,) = blocks("docs/tenants.md", "sh")

MANAGE = """
import sys
from django.conf import settings
from django.core.management import execute_from_command_line

SHARED_APPS = ["django_tenants", "django.contrib.contenttypes", "customers"]
SHARED_APPS += ["walferry.django"]
TENANT_APPS = ["billing"]
settings.configure(
    SHARED_APPS=SHARED_APPS,
    TENANT_APPS=TENANT_APPS,
    INSTALLED_APPS=SHARED_APPS + TENANT_APPS,
    TENANT_MODEL="customers.Customer",
    DATABASE_ROUTERS=["django_tenants.routers.TenantSyncRouter"],
    DATABASES={{"default": {database}}},
)
execute_from_command_line(sys.argv)
"""
MODELS = {
    "customers": "from django_tenants.models import TenantMixin\n"
    "class Customer(TenantMixin): pass",
    "billing": "from django.db import models\n"
    "class Invoice(models.Model): total = models.IntegerField()",
}
# Both tenants have an order 42, and the first event of acme's cannot be billed.
PRODUCE = f"""
from django.core.management import call_command
from django.db import connection, transaction
from django_tenants.utils import schema_context
from customers.models import Customer
{ANNOUNCE}
call_command("makemigrations", "customers", "billing")
call_command("migrate")
for name in "acme", "globex":
    Customer.objects.create(schema_name=name)
for name, order, total in [
    ("acme", 42, None), ("acme", 42, 1), ("globex", 42, 2), ("acme", 43, 3)
]:
    with schema_context(name), transaction.atomic():
        announce(connection, connection.schema_name, order, total)
"""
CONSUME = f"""
import os
import redis
from django.db import connection
from billing.models import Invoice
from walferry import Inbox, hold
from walferry.inbox import RedisStream
{BILL}
orders = RedisStream(redis.from_url(os.environ["CDC_REDIS__URL"]), "outbox.event.order")
Inbox("billing").run(orders, connection, {{"OrderPlaced": bill, "*": hold}}, OPTIONS)
"""
BILLED = """
SELECT array_agg(line ORDER BY line) FROM (
    SELECT 'acme ' || total FROM acme.billing_invoice
    UNION ALL SELECT 'globex ' || total FROM globex.billing_invoice
    UNION ALL SELECT 'waits ' || convert_from(key, 'UTF8') FROM walferry_inbox_failed
) AS lines (line)
"""


def create_project(folder, dsn):
    options = conninfo_to_dict(dsn)
    database = {
        "ENGINE": "django_tenants.postgresql_backend",
        "NAME": options.pop("dbname"),
        "OPTIONS": options,
    }
    (folder / "manage.py").write_text(MANAGE.format(database=database))
    for app, models in MODELS.items():
        (folder / app).mkdir()
        (folder / app / "__init__.py").touch()
        (folder / app / "models.py").write_text(models)


@asynccontextmanager
async def started(*command, cwd, environment):
    """Run a command during the block, and then stop it cleanly."""
    process = await asyncio.create_subprocess_exec(*command, cwd=cwd, env=environment)
    try:
        yield
    finally:
        if process.returncode is None:
            process.terminate()
        code = await asyncio.wait_for(process.wait(), 60)
    assert code == 0


@pytest.mark.redis
@pytest.mark.parametrize(
    "options",
    [
        "",
        pytest.param("batch_size=10", marks=pytest.mark.slow),
        pytest.param("concurrency=4", marks=pytest.mark.slow),
    ],
)
async def test_schema_per_tenant(source_of, tmp_path, options):
    database = await source_of()
    create_project(tmp_path, database.dsn)
    manage = [sys.executable, "manage.py"]
    consume = CONSUME.replace("OPTIONS", options)

    with redis_server("redis", None) as redis:
        settings = {"CDC_SINK": "redis", "CDC_REDIS__URL": redis.url}
        place = {"cwd": tmp_path, "environment": settings}
        await asyncio.to_thread(run, [*manage, "shell", "-c", PRODUCE], **place)
        async with (
            started(*manage, "runrelay", **place),
            started(*manage, "shell", "-c", consume, **place),
        ):
            lines = ["acme 3", "globex 2", "waits acme:42", "waits acme:42"]
            await returns(database, BILLED, lines)

    outboxes = "SELECT array_agg(schemaname) FROM pg_tables WHERE tablename = 'outbox'"
    assert await database.value(outboxes) == ["public"]


class Tenants:
    """Two tenants' databases on one server, and the manual's program for them."""

    def __init__(self, databases, relay, folder):
        self.databases, self.relay = databases, relay
        (folder / "relays.py").write_text(RELAYS)
        export, command = map(shlex.split, START.splitlines())
        relay.overrides |= dict(one.split("=") for one in export[1:])
        assert command[-2:] == ["acme", "globex"]
        self.command = [sys.executable, *command[1:-2]]
        self.command += [database.database for database in databases]
        self.place = {"cwd": folder, "environment": relay.settings()}

    def announce(self, *totals):
        """Emit one event for each tenant's order 42; None emits none."""
        names = {}
        exec(ANNOUNCE, names)  # noqa: S102
        for database, total in zip(self.databases, totals, strict=True):
            if total is not None:
                with psycopg.connect(database.dsn) as connection:
                    names["announce"](connection, database.database, 42, total)


@pytest.fixture
async def tenants(source_of, kafka, topics, topic, tmp_path):
    databases = [await source_of(), await source_of()]
    for database in databases:
        await database.execute(create_table())
    await topics.create(f"{topic}.order")
    relay = KafkaRelay(
        source=databases[0], servers=kafka.bootstrap_servers, prefix=topic
    )
    return Tenants(databases, relay, tmp_path)


@pytest.mark.kafka
async def test_database_per_tenant(tenants, topics, topic):
    tenants.announce(1, 2)  # before the first start

    async with started(*tenants.command, **tenants.place):
        await topics.read(f"{topic}.order", 2, 60)
        tenants.announce(3, 4)
        await topics.read(f"{topic}.order", 4, 60)

    records = await topics.read_to_end(f"{topic}.order")
    for database, totals in zip(tenants.databases, [(1, 3), (2, 4)], strict=True):
        name = database.database.encode()
        assert [
            (record.value, dict(record.headers)["tenant"])
            for record in records
            if record.key == name + b":42"
        ] == [(b'{"total": %d}' % total, name) for total in totals]


@pytest.mark.slow
@pytest.mark.kafka
async def test_one_tenants_failure_stops_the_others_only_at_the_start(
    tenants, topics, topic
):
    acme, globex = tenants.databases
    with pytest.raises(RequirementMissing, match='"misspelt" does not exist'):
        await asyncio.to_thread(run, [*tenants.command, "misspelt"], **tenants.place)

    async with started(*tenants.command, **tenants.place):
        tenants.announce(1, 2)
        await topics.read(f"{topic}.order", 2, 60)
        await acme.execute("DROP TABLE outbox")
        assert (await tenants.relay.cdc("status"))[0] != 0
        tenants.announce(None, 3)
        await topics.read(f"{topic}.order", 3, 60)
        await tenants.relay.succeeds("audit", CDC_POSTGRES__DSN=globex.dsn)

    assert len(await topics.read_to_end(f"{topic}.order")) == 3
