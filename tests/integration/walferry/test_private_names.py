"""A framework that renames something that the library relies on causes an error."""

import subprocess
import sys

import pytest
from sqlalchemy.orm import SessionTransaction

from walferry import UsageError, callers
from walferry.tasks.scope import task_connection

# Loads one module with a name changed throughout, as a future release might have it.
SERVICE = """
import re, sys
from importlib.machinery import SourceFileLoader

module, name = sys.argv[1:]
get_code = SourceFileLoader.get_code

def renamed(self, loading):
    if loading != module:
        return get_code(self, loading)
    source = re.sub(rf"\\b{name}\\b", "renamed", self.get_source(loading))
    return compile(source, self.path, "exec")

SourceFileLoader.get_code = renamed

import django, unittest
from django.conf import settings
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["walferry.django"])
django.setup()
from asgiref.sync import async_to_sync
from celery import Celery
from django.db import transaction

async def receiver():
    Celery(broker="memory://", amqp="walferry.celery:OutboxAMQP").send_task("a")

unittest.FunctionTestCase(transaction.atomic(lambda: async_to_sync(receiver)())).debug()
async_to_sync(receiver)()
"""


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("asgiref.sync", "current"),
        ("asgiref.sync", "executors"),
        ("celery.app.task", "replaced_task_nesting"),
        ("django.db.backends.base.base", "_thread_ident"),
        ("django.db.backends.base.base", "run_and_clear_commit_hooks"),
        ("django.db.backends.base.creation", "serialize_db_to_string"),
        ("django.db.models.base", "_save_table"),
        ("django.db.transaction", "_from_testcase"),
    ],
)
def test_renamed_name_is_reported(module, name):
    done = subprocess.run(
        [sys.executable, "-c", SERVICE, module, name],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )

    assert done.returncode
    error = done.stderr.splitlines()[-1]
    assert "UsageError" in error, done.stderr
    assert name in error


def test_moved_session_class_is_reported(monkeypatch):
    monkeypatch.setattr(SessionTransaction, "__module__", "sqlalchemy.orm.transaction")
    callers._require_hook_runners.cache_clear()

    with pytest.raises(UsageError, match="SQLAlchemy"):
        task_connection()
