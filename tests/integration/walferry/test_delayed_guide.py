"""The examples of docs/delayed.md work as printed."""

import uuid

import psycopg
import pytest
from celery import Celery, current_app
from psycopg.conninfo import make_conninfo

from tests.guides import assert_prints, blocks
from tests.relays.to_file import FileRelay
from tests.waiting import eventually
from walferry import cancel
from walferry.celery import tasks_in
from walferry.pytest import Outbox
from walferry.testing import emitted, scheduled

pytestmark = pytest.mark.postgres

EVENTS, TASKS, TEST = blocks("docs/delayed.md", "python")
GRANTS, _, RESCHEDULE, _ = blocks("docs/delayed.md", "sql")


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


async def test_only_waiting_events_are_rescheduled_with_the_printed_grants(relay):
    database, names, suffix = relay.source, {}, uuid.uuid4().hex
    exec(EVENTS, names)  # noqa: S102
    one, many = RESCHEDULE.split("\n\n")
    await database.execute(
        f"CREATE ROLE service_{suffix} LOGIN;"
        f"CREATE ROLE relay_{suffix} LOGIN REPLICATION;"
        + GRANTS.replace(";", f"_{suffix};")
    )
    service, relays = (
        make_conninfo(database.dsn, user=f"{role}_{suffix}")
        for role in ("service", "relay")
    )
    days = (
        "SELECT due_name, round(date_part('epoch', due_at - now()) / 86400)"
        " FROM outbox_delayed"
    )

    async with relay.process(CDC_POSTGRES__DSN=relays) as process:
        await process.streaming()
        with psycopg.connect(service, autocommit=True) as connection:
            with connection.transaction():
                names["place_order"](connection, 42)
                names["place_order"](connection, 43)
            assert connection.execute(one).rowcount == 1
            assert dict(connection.execute(days).fetchall()) == {
                "overdue:42": 7,
                "overdue:43": 3,
            }

            connection.execute(one.replace("7 days", "0 days"))
            await eventually(relay.events)
            assert connection.execute(one).rowcount == 0
            connection.execute(many)
            assert connection.execute(days).fetchall() == [("overdue:43", 5)]

    assert [event["key"] for event in relay.events()] == ["42"]
