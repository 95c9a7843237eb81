"""Too old a framework is named where it is used, with the release that works."""

import subprocess
import sys

import pytest

POOL = "psycopg_pool.ConnectionPool(open=False)"
DJANGO_POOL = """
import socket
(closed := socket.socket()).bind(("127.0.0.1", 0))
from django.conf import settings
options = {"ENGINE": "django.db.backends.postgresql", "NAME": "shop"}
options |= {"HOST": "127.0.0.1", "PORT": closed.getsockname()[1]}
settings.configure(DATABASES={"default": options | {"OPTIONS": {"pool": True}}})
from django.db import connection
inbox.process(connection, "id", print)
"""
AUTOGENERATE = """
import sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from walferry.sqlalchemy import outbox_table
outbox_table(metadata := sqlalchemy.MetaData())
print("started")
context = MigrationContext.configure(sqlalchemy.create_engine("sqlite://").connect())
compare_metadata(context, metadata)
"""
RECEIVER = "from walferry.inbox.brokers.queues.redis import RedisReceiver as R; R(0, 's', 'g', is_async=False)"  # noqa: E501


@pytest.mark.parametrize(
    ("name", "old", "needed", "use"),
    [
        ("django", "5.2.20", "6.1", "import walferry.django.tasks"),
        ("alembic", "1.9.4", "1.18", "import walferry.alembic"),
        ("alembic", "1.17.2", "1.18", AUTOGENERATE),
        ("psycopg_pool", "3.2.8", "3.3", f"inbox.run(None, {POOL}, print)"),
        ("psycopg_pool", "3.2.8", "3.3", f"inbox.process({POOL}, 'id', print)"),
        ("psycopg_pool", "3.2.8", "3.3", DJANGO_POOL),
        ("redis", "6.4.0", "7.0", RECEIVER),
    ],
    ids=["django", "alembic", "autogenerate", "run", "process", "django_pool", "redis"],
)
def test_old_release_is_refused(name, old, needed, use):
    start = "import walferry; inbox = walferry.Inbox('billing')"
    program = f"{start}\nimport {name}; {name}.__version__ = {old!r}\n{use}"

    done = subprocess.run(
        [sys.executable, "-c", program],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )

    error = done.stderr.splitlines()[-1]
    assert error.startswith("walferry.errors.UsageError")
    assert f"{name}>={needed}" in error
    assert ("started" in done.stdout) == (use is AUTOGENERATE)
