"""An old library that the service imports for its own purposes stops nothing."""

import subprocess
import sys

import pytest

from tests.services.transactions import uri

pytestmark = pytest.mark.postgres

SERVICE = """
import asyncio, sys
import alembic, psycopg_pool
alembic.__version__, psycopg_pool.__version__ = "1.17.2", "3.2.8"

from celery import Celery
from sqlalchemy import MetaData
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from walferry import Inbox
from walferry.testing import make_message

app = Celery(broker="memory://", amqp="walferry.celery:OutboxAMQP")

async def handle(session, _message):
    app.send_task("mail", outbox=session)

async def main():
    engine = create_async_engine(sys.argv[1])
    sessions = async_sessionmaker(engine)
    await Inbox("shop").process(sessions, make_message("A", 1), handle)
    await engine.dispose()

asyncio.run(main())
assert "walferry.sqlalchemy.autogenerate" not in sys.modules

from walferry.sqlalchemy import outbox_table
outbox_table(MetaData())
"""


async def test_tasks_inbox_and_models_work(database):
    command = [sys.executable, "-c", SERVICE, uri(database.dsn, "postgresql+asyncpg")]

    subprocess.run(command, check=True, timeout=60)  # noqa: ASYNC221

    assert await database.value("SELECT type FROM outbox") == "mail"
