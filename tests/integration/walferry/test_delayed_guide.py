"""The Python examples of docs/delayed.md work as printed."""

import psycopg
import pytest
from celery import Celery, current_app

from tests.guides import assert_prints, blocks
from tests.relays.to_file import FileRelay
from walferry import cancel
from walferry.celery import tasks_in
from walferry.pytest import Outbox
from walferry.testing import emitted, scheduled

pytestmark = pytest.mark.postgres

EVENTS, TASKS, TEST = blocks("docs/delayed.md", "python")


def remind(_order_id):
    pytest.fail("the task ran")


@pytest.fixture
async def relay(database, tmp_path):
    relay = FileRelay(source=database, path=tmp_path / "events")
    relay.overrides["CDC_OUTBOX__DELAYED"] = "true"
    await relay.succeeds("init")
    return relay


async def test_event_waits_until_it_is_cancelled(relay, capsys):
    names = {}
    exec(EVENTS + TEST, names)  # noqa: S102

    with psycopg.connect(relay.source.dsn) as connection:
        names["place_order"](connection, 42)
        connection.commit()
        await assert_prints(relay, *blocks("docs/delayed.md", "console"))
        names["pay"](connection, 42)
        assert "already left" not in capsys.readouterr().out
        names["pay"](connection, 42)
        assert "already left" in capsys.readouterr().out

        names["test_payment_cancels_the_reminder"](connection, Outbox(connection))


async def test_task_is_delayed_until_it_is_cancelled(relay, monkeypatch, request):
    monkeypatch.setenv("CELERY_BROKER_URL", "memory://")
    request.addfinalizer(current_app._get_current_object().set_current)

    with psycopg.connect(relay.source.dsn) as connection, tasks_in(connection):
        names = {"Celery": Celery, "cancel": cancel, "connection": connection}
        exec(TASKS, names)  # noqa: S102
        names["remind"] = names["app"].task(remind, shared=False)

        names["place_order"](42)
        assert [task.name for task in scheduled(connection)] == ["remind:42"]
        names["pay"](42)
        assert scheduled(connection) == emitted(connection) == []
