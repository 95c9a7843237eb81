"""A framework that is too old is named at the start, with the release that works."""

import subprocess
import sys

import pytest

RUN = "inbox.run(None, None, print)"
RECEIVER = "from walferry.inbox.queues.redis import RedisReceiver as R; R(0, 's', 'g', is_async=False)"  # noqa: E501


@pytest.mark.parametrize(
    ("name", "old", "needed", "use"),
    [
        ("django", "5.2.20", "6.1", "import walferry.django.tasks"),
        ("alembic", "1.9.4", "1.18", "import walferry.alembic"),
        ("psycopg_pool", "3.2.8", "3.3", RUN),
        ("psycopg_pool", "3.2.8", "3.3", "walferry.Inbox('billing')"),
        ("redis", "6.4.0", "7.0", RECEIVER),
    ],
    ids=["django", "alembic", "psycopg_pool", "without_run", "redis"],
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
