"""The Django project and the relays of docs/tasks.md work as shown."""

import asyncio
import shlex
import sys
from contextlib import ExitStack

import pytest
from redis import Redis

from cdc.local.processes import Program, run
from docs.lists import ROOT
from tests.guides import blocks
from tests.integration.embedded.test_runrelay import SEND, Project
from tests.servers.redis import redis_server
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.redis]

SHOP = ROOT / "examples" / "shop"


def create_project(folder, settings, celery):
    (folder / "shop").mkdir()
    base = (SHOP / "shop" / "settings.py").read_text()
    files = {
        "manage.py": (SHOP / "manage.py").read_text(),
        "shop/__init__.py": "from shop.celery import app",
        "shop/settings.py": f"{base}INSTALLED_APPS = []\n{settings}",
        "shop/urls.py": "urlpatterns = []",
        "shop/celery.py": celery,
    }
    for name, text in files.items():
        (folder / name).write_text(text)


async def test_worker_runs_only_the_committed_task(source_of, tmp_path):
    source = await source_of()
    settings, celery, send, *_ = blocks("docs/tasks.md", "python")
    (shown,) = blocks("docs/tasks.md", "text")
    migrate, relay, worker = (
        shlex.split(line, comments=True)
        for line in blocks("docs/tasks.md", "sh")[0].splitlines()
    )
    path = f"{sys.prefix}/bin:/usr/bin:/bin"
    place = {
        "cwd": tmp_path,
        "environment": {"PATH": path, "SHOP_DATABASE": source.dsn},
    }
    log = tmp_path / "worker.log"

    with redis_server("redis", None) as redis, ExitStack() as running:
        assert "redis://localhost:6379/0" in celery
        celery = celery.replace("redis://localhost:6379/0", redis.url)
        create_project(tmp_path, settings, celery)
        await asyncio.to_thread(run, migrate, **place)
        running.callback(Program(relay, log=tmp_path / "relay.log", **place).kill)
        # With one process, a task that was sent earlier would also have run earlier.
        running.callback(Program([*worker, "--pool=solo"], log=log, **place).kill)

        shell = ["python", "manage.py", "shell", "-c", send]
        await asyncio.to_thread(run, shell, **place)

        await eventually(lambda: shown in log.read_text(), 90, what=shown)
        assert log.read_text().count("mail for order") == 1


async def test_relay_in_its_own_environment_delivers_waiting_tasks(
    private_postgres, tmp_path
):
    dsn = private_postgres().dsn()
    _install, *commands = blocks("docs/tasks.md", "sh")[1].splitlines()
    (tmp_path / "relay").symlink_to(sys.prefix)

    with redis_server("redis", None) as redis, Redis.from_url(redis.url) as client:
        project = Project(tmp_path, dsn, redis.url)
        await project.manage("migrate")
        await project.manage("shell", "-c", SEND)
        script = "\n".join(commands)
        for shown, own in {
            "postgresql://app@db.example/shop": shlex.quote(dsn),
            "redis://localhost:6379/0": redis.url,
            "&& relay": "&& exec relay",
        }.items():
            assert shown in script
            script = script.replace(shown, own)
        place = {"cwd": tmp_path, "environment": {"PATH": "/usr/bin:/bin"}}
        relay = Program(["sh", "-c", script], log=tmp_path / "relay.log", **place)
        try:
            await eventually(lambda: client.llen("celery") == 1, 60)
        finally:
            relay.kill()
