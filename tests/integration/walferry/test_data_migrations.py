"""A data migration can send tasks and emit events before walferry's migrations run."""

import psycopg
import pytest

from tests.integration.walferry.test_django_project import python

pytestmark = pytest.mark.postgres

SETTINGS = """
from settings import *
from celery import Celery

INSTALLED_APPS = ["walferry.django", "walferry.django.delayed", "catalog"]
app = Celery(broker="memory://", amqp="walferry.celery:DelayedOutboxAMQP")
"""
MIGRATION = """
from django.db import migrations, transaction
from project import app
from walferry import emit

def send(_apps, editor):
    with transaction.atomic():
        app.send_task("rolled_back")
        transaction.set_rollback(True)
    app.send_task("reindex")
    app.send_task("later", countdown=60)
    emit(editor.connection, "catalog", 1, "Imported", {{}})

class Migration(migrations.Migration):
    operations = [{operation}]
"""


@pytest.fixture
async def dsn(source_of):
    return (await source_of()).dsn


def project(folder, dsn, operation):
    """Create a project with one migration, and return its ``migrate`` command."""
    (folder / "project.py").write_text(SETTINGS)
    migrations = folder / "catalog" / "migrations"
    migrations.mkdir(parents=True)
    (migrations / "__init__.py").touch()
    (migrations / "0001_initial.py").write_text(MIGRATION.format(operation=operation))
    variables = {"DJANGO_SETTINGS_MODULE": "project", "SHOP_DATABASE": dsn}
    return lambda *options: python(
        folder, "-m", "django", "migrate", *options, **variables
    )


def column(dsn, query):
    with psycopg.connect(dsn) as connection:
        return {value for (value,) in connection.execute(query)}


@pytest.mark.parametrize("apps", [(), ("catalog",)])
def test_data_migration_sends_tasks_on_a_new_database(tmp_path, dsn, apps):
    migrate = project(tmp_path, dsn, "migrations.RunPython(send)")

    code, output = migrate(*apps)

    assert code == 0, output
    assert column(dsn, "SELECT type FROM outbox") == {"reindex", "Imported"}
    assert column(dsn, "SELECT type FROM outbox_delayed") == {"later"}


def test_tables_are_created_only_while_migrate_runs(tmp_path, dsn):
    project(tmp_path, dsn, "")
    script = (
        "from django.core.management import call_command\n"
        "from django.db import transaction\n"
        "from project import app\n"
        "call_command('migrate', 'catalog')\n"
        "transaction.atomic(app.send_task)('reindex')\n"
    )
    variables = {"DJANGO_SETTINGS_MODULE": "project", "SHOP_DATABASE": dsn}

    _, output = python(tmp_path, "-m", "django", "shell", "-c", script, **variables)

    assert '"public.outbox" does not exist' in output


@pytest.mark.parametrize(("option", "expected"), [("--plan", 0), ("--check", 1)])
def test_dry_run_creates_nothing(tmp_path, dsn, option, expected):
    migrate = project(tmp_path, dsn, "migrations.RunPython(send)")

    code, output = migrate(option)

    assert code == expected, output
    assert not column(
        dsn, "SELECT tablename FROM pg_tables WHERE schemaname = 'public'"
    )


def test_earlier_migration_can_still_create_the_outbox_itself(tmp_path, dsn):
    own = (
        "CREATE TABLE outbox (id uuid PRIMARY KEY, aggregatetype text,"
        " aggregateid text, type text, payload jsonb, headers jsonb,"
        " tenant text DEFAULT 'own')"
    )
    operations = f"migrations.RunSQL({own!r}), migrations.RunPython(send)"

    code, output = project(tmp_path, dsn, operations)()

    assert code == 0, output
    assert column(dsn, "SELECT tenant FROM outbox") == {"own"}
