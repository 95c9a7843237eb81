"""A Django project's tests and everyday commands work with walferry installed."""

import json
import os
import re
import subprocess
import sys

import psycopg
import pytest
from django.core import serializers
from django.core.management import call_command
from django.db import connections, transaction

from docs.lists import ROOT
from tests.services.transactions import known_to_django
from walferry import Inbox, Message, emit

pytestmark = pytest.mark.postgres
PROJECT = ROOT / "tests" / "services" / "django_project"
INBOX_TABLES = [
    f"walferry_inbox{end}" for end in ("", "_failed", "_offsets", "_versions")
]
BILLING = """
def bill(connection, event):
    connection.execute("INSERT INTO invoice VALUES (%(total)s)", event.json())

@pytest.fixture
def connection(db):
    driver = transaction.get_connection().connection
    driver.execute("CREATE TABLE invoice (total int)")
    return driver
"""


def python(folder, *arguments, **environment):
    releases = os.environ.get("PYTHONPATH", "")  # from test_releases.py
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=folder,
        env={
            "PYTHONPATH": os.pathsep.join([str(PROJECT), str(ROOT), releases]),
            "DJANGO_SETTINGS_MODULE": "settings",
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            **environment,
        },
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    return done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize("vendor", ["postgres", "sqlite"])
@pytest.mark.parametrize("has_migrations", [True, False])
def test_suite_passes_with_djangos_runner(database, tmp_path, vendor, has_migrations):
    environment = {"SHOP_DATABASE": database.dsn} if vendor == "postgres" else {}
    options = ["--parallel=2"] if has_migrations else []
    if not has_migrations:
        environment["SHOP_NO_MIGRATIONS"] = "1"

    code, output = python(
        tmp_path, "-m", "django", "test", "suite", *options, **environment
    )

    assert code == 0, output
    assert "Ran 15 tests" in output


@pytest.mark.parametrize("vendor", ["postgres", "sqlite"])
def test_documented_tests_pass_with_pytest_django(database, tmp_path, vendor):
    page = (ROOT / "docs" / "testing.md").read_text("utf-8")
    blocks = re.findall(r"(?ms)^```python\n(.*?)^```", page)
    examples = [block for block in blocks if "place_order(" in block]
    if vendor == "postgres":
        (conftest,) = (block for block in blocks if "pytest_plugins" in block)
        (tmp_path / "conftest.py").write_text(conftest)
    example = "".join(examples if vendor == "postgres" else examples[:1])
    (tmp_path / "test_shop.py").write_text(
        "import pytest\nfrom django.db import transaction\nfrom shop import place\n"
        f"place_order = transaction.atomic(lambda total: place())\n{BILLING}{example}"
    )

    code, output = python(
        tmp_path,
        *("-m", "pytest", "-p", "pytest_django.plugin", "-p", "walferry.pytest"),
        *("--nomigrations", "-W", "error"),
        SHOP_DATABASE=database.dsn if vendor == "postgres" else "",
    )

    assert code == 0, output


def test_outbox_fixture_alone_gets_a_test_database(database, tmp_path):
    (tmp_path / "test_shop.py").write_text("""
from django.db import connection, transaction
from shop import place

def test_order(outbox):
    assert connection.connection.info.dbname.startswith("test_")
    transaction.atomic(place)()
    outbox.assert_emitted("OrderPlaced")
""")

    code, output = python(
        tmp_path,
        *("-m", "pytest", "-p", "pytest_django.plugin", "-p", "walferry.pytest"),
        "--nomigrations",
        SHOP_DATABASE=database.dsn,
    )

    assert code == 0, output


def test_sqlite_migrates_and_dumps_but_refuses_events_outside_tests(tmp_path):
    script = """
import django, io
django.setup()
from django.core.management import call_command
from django.db import transaction
from shop import mail, place
from walferry import UsageError

call_command("migrate", verbosity=0)
call_command("dumpdata", all=True, output="dump.json", verbosity=0)
call_command("flush", interactive=False)
call_command("loaddata", "dump.json", verbosity=0)
for call in (place, lambda: mail.delay(1)):
    try:
        transaction.atomic(call)()
    except UsageError as error:
        print(error)
"""
    code, output = python(tmp_path, "-c", script)

    assert (code, output.count("requires Postgres")) == (0, 2), output


async def contents(database):
    """Return the inbox's rows in order, without what a fixture does not preserve."""
    tables = []
    for table in INBOX_TABLES:
        order = "number" if "failed" in table else "consumer"
        rows = await database.fetch(
            f"SELECT CAST(t AS text) AS row FROM {table} AS t ORDER BY {order}"
        )
        # The generated number, and fractions of a second.
        tables.append([re.sub(r"^\(\d+|\.\d+", "", row["row"]) for row in rows])
    return tables


async def test_dump_flush_and_load_restore_the_inbox_but_not_the_outbox(
    database, tmp_path
):
    with psycopg.connect(database.dsn) as link:
        emit(link, "order", 1, "OrderPlaced", {})
        for inbox in (Inbox("billing", attempts=1), Inbox("search", attempts=1)):
            inbox.take(link, "a")
            inbox.expect_version(link, "order-1", 1)
            for name in (b"z", b"b"):
                headers = ("id", name), ("binary", b"\0\xff")
                message = Message(value=b"\xff", headers=headers, ordered_by="1")
                inbox.failed(link, message, "no such order")
        link.execute(
            "INSERT INTO walferry_inbox_offsets VALUES ('s', 't', 0, 1, 2, 'a')"
        )
    before, dump = await contents(database), str(tmp_path / "dump.json")

    with known_to_django(database.dsn) as alias:
        call_command("dumpdata", database=alias, output=dump, verbosity=0)
        call_command("flush", database=alias, interactive=False)
        assert await contents(database) == [[]] * 4
        for _ in range(2):
            call_command("loaddata", dump, database=alias, verbosity=0)

    assert await contents(database) == before
    assert "OrderPlaced" not in (tmp_path / "dump.json").read_text()
    assert await database.value("SELECT count(*) FROM outbox") == 0


async def test_outbox_rows_in_an_older_dump_are_not_loaded(database, tmp_path):
    with known_to_django(database.dsn) as alias:
        from walferry.django.models import OutboxEvent  # noqa: PLC0415

        with transaction.atomic(using=alias):
            emit(connections[alias], "order", 1, "OrderPlaced", {})
        events = OutboxEvent.objects.using(alias)
        (dump := tmp_path / "dump.json").write_text(
            serializers.serialize("json", events.all())
        )
        assert len(json.loads(dump.read_text())) == 1
        events.all().delete()

        call_command("loaddata", dump, database=alias, verbosity=0)

        assert events.count() == 0
        events.create(aggregatetype="order", aggregateid="1", type="OrderPaid")
        assert events.count() == 1
