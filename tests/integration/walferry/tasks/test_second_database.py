"""A task is refused if its transaction is in a second database without a relay."""

import re

import pytest
import redis
from psycopg.conninfo import conninfo_to_dict

from cdc.local import LocalRedis
from cdc.sinks.stores.position_table import TablePositions
from tests.integration.embedded.test_runrelay import Project
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

SEND = """
import dramatiq, unittest
from asgiref.sync import async_to_sync
from celery import Celery, current_app
from django.db import transaction
from django.test import override_settings
from walferry import UsageError
from walferry.celery import OutboxAMQP, tasks_in
from walferry.dramatiq import OutboxBroker

def attempt(name, send, block=transaction.atomic("reports")):
    try:
        with block:
            send(name)
    except UsageError as error:
        print(name, "refused:", error)
"""
SITUATIONS = """
class OnlyReports:
    def allow_migrate(self, db, app_label, **hints):
        return db == "reports"

class Ignoring(OutboxAMQP):
    using = "default"

class Choosing(OutboxAMQP):
    using = "reports"

send = current_app.send_task

async def receiver(name):
    send(name)

broker = OutboxBroker(url="amqp://127.0.0.1:1")
attempt("celery", send)
attempt("receiver", async_to_sync(receiver))
attempt("dramatiq", dramatiq.actor(broker=broker, actor_name="dramatiq")(print).send)
attempt("named", tasks_in(using="reports")(send))
attempt("ignored", Celery(broker="memory://", amqp=Ignoring).send_task)
attempt("chosen", Celery(broker="memory://", amqp=Choosing).send_task)
unittest.FunctionTestCase(lambda: attempt("test", send)).debug()
with override_settings(DATABASE_ROUTERS=[OnlyReports()]):
    attempt("only", send)
"""
REQUESTS = """
from contextlib import nullcontext, suppress
from functools import partial
from django.core.handlers.base import BaseHandler
from django.db import connections

connections.settings["archive"] = connections.settings["reports"].copy()
for database in connections.settings.values():
    database["ATOMIC_REQUESTS"] = True
send = current_app.send_task

def request(callback, then=lambda: None):
    def view():
        transaction.on_commit(callback)
        then()

    with suppress(ZeroDivisionError):
        BaseHandler().make_view_atomic(view)()

async def receiver():
    send("receiver")

@transaction.atomic("reports")
def decorated():
    attempt("decorated", send, nullcontext())

request(partial(send, "committed"))
request(async_to_sync(receiver))
request(partial(send, "failed"), lambda: 1 / 0)
request(partial(send, "alone"), partial(transaction.set_rollback, True, "reports"))
request(partial(attempt, "savepoint", send))
with transaction.atomic():
    transaction.on_commit(partial(attempt, "opened", send))
    transaction.on_commit(decorated)
attempt("no_request", lambda name: request(partial(send, name)))
"""


class TwoDatabases(Project):
    def __init__(self, folder, default, reports, broker):
        super().__init__(folder, default.dsn, broker)
        manage, name = folder / "manage.py", conninfo_to_dict(reports.dsn)["dbname"]
        second = (
            f"settings.DATABASES['reports'] = settings.DATABASES['default']"
            f" | {{'NAME': {name!r}}}\n"
        )
        manage.write_text(manage.read_text().replace("app = ", f"{second}app = "))

    async def send(self, code):
        script = f"{SEND}{code}"
        done = await self.manage("shell", "-v0", "-c", f"exec({script!r}, {{}})")
        assert done.returncode == 0, done.stderr
        return done.stdout


async def test_only_a_database_that_nobody_chose_is_refused(
    database, source_of, tmp_path
):
    project = TwoDatabases(tmp_path, await source_of(), database, "memory://")

    said = await project.send(SITUATIONS)

    assert re.findall(r"(\w+) refused:", said) == ["celery", "receiver", "dramatiq"]
    rows = await database.fetch("SELECT type FROM outbox ORDER BY type")
    assert [row["type"] for row in rows] == ["chosen", "named", "only", "test"]


async def test_callback_ignores_only_the_requests_other_transactions(
    database, source_of, tmp_path
):
    project = TwoDatabases(tmp_path, database, await source_of(), "memory://")
    await database.execute(
        f"{TablePositions.create.format(TablePositions.name)};"
        " INSERT INTO walferry_position VALUES ('relay', 1, '{}')"
    )

    said = await project.send(REQUESTS)

    refused = re.findall(r"(\w+) refused:", said)
    assert refused == ["savepoint", "opened", "decorated", "no_request"]
    rows = await database.fetch("SELECT type FROM outbox ORDER BY type")
    assert [row["type"] for row in rows] == ["alone", "committed", "receiver"]


@pytest.mark.slow
@pytest.mark.redis
async def test_printed_command_lets_the_task_run(database, source_of, tmp_path):
    code = "attempt('report', current_app.send_task)"
    with LocalRedis() as broker, redis.Redis.from_url(broker.url) as client:
        project = TwoDatabases(tmp_path, await source_of(), database, broker.url)
        remedy = re.search(
            r"`python manage.py runrelay (.*?)`", await project.send(code)
        )

        with project.relay(arguments=remedy[1].split()):
            started = "SELECT to_regclass('walferry_position')"
            await eventually(lambda: database.value(started), 60)

            assert not await project.send(code)
            await eventually(lambda: client.llen("celery") == 1, 60)
