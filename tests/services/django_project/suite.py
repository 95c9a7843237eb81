"""The project's own tests, which must pass on every kind of test database."""

# ruff: noqa: PT027 - Django's runner does not need pytest
import warnings
from uuid import uuid4

from django.db import connection, connections, transaction
from django.test import TestCase, TransactionTestCase
from shop import app, mail, place, strict

from walferry import Inbox, Message, NoTransaction, emit
from walferry.celery import tasks_in
from walferry.django.models import OutboxEvent
from walferry.errors import NoTransactionWarning
from walferry.testing import assert_emitted, emitted

inbox = Inbox("billing")


class InTransaction(TestCase):
    databases = "__all__"

    def setUp(self):
        self.enterContext(warnings.catch_warnings(action="error"))

    def test_request_stores_its_event_and_task(self):
        self.client.get("/")
        event = assert_emitted(connection, "OrderPlaced", key=1, payload={"total": 12})
        task = assert_emitted(connection, "shop.mail")
        assert (task.args, task.kwargs) == ([1], {"copy": "ü"})
        assert OutboxEvent.objects.get(id=event.id).payload == {"total": 12}

    def test_rollback_discards_both(self):
        with transaction.atomic():
            place()
            transaction.set_rollback(True)
        assert emitted(connection) == []

    def test_task_joins_the_services_own_transaction_or_the_default(self):
        mail.delay(order := uuid4())
        with transaction.atomic(using="archive"):
            mail.delay(2)
        assert assert_emitted(connection, "shop.mail").args == [order]
        assert assert_emitted(connections["archive"], "shop.mail").args == [2]

    def test_missing_atomic_warns_at_the_callers_line(self):
        for call in (
            lambda: emit(connection, "order", 1, "OrderPlaced", {}),
            lambda: inbox.take(connection, "a"),
            lambda: strict.send_task("shop.mail"),
            tasks_in(using="default")(lambda: mail.delay(1)),
        ):
            with self.assertWarns(NoTransactionWarning) as caught:
                call()
            assert caught.filename == __file__
        assert len(emitted(connection)) == 3

    def test_autocommit_and_direct_tasks_do_not_warn(self):
        emit(connection, "order", 1, "OrderPlaced", {}, autocommit=True)
        strict.send_task("shop.mail", outbox=False)
        assert len(emitted(connection)) == 1

    def test_payloads_are_read_back(self):
        with transaction.atomic():
            for payload in (None, 12, "12", [1.5], b'{"a": 1}'):
                emit(connection, "order", 1, "OrderPlaced", payload)
        found = [event.payload for event in emitted(connection)]
        assert found == [None, 12, "12", [1.5], {"a": 1}]

    def test_failed_assertion_names_eager_mode(self):
        app.conf.task_always_eager = True
        self.addCleanup(app.conf.update, task_always_eager=False)
        assert mail.delay(1).get() == (1, None)
        with self.assertRaisesRegex(AssertionError, "task_always_eager"):
            assert_emitted(connection, "shop.mail")

    def test_inbox_applies_a_message_once(self):
        message, seen = Message(headers=(("id", b"a"),)), []
        outcomes = [
            inbox.process(connection, message, lambda _, event: seen.append(event))
            for _ in range(2)
        ]
        assert (outcomes, seen) == (["applied", "duplicate"], [message])

    def test_0_query_count_is_the_same_for_the_first_event(self):
        with transaction.atomic(), self.assertNumQueries(2):
            place()


class Committing(TransactionTestCase):
    serialized_rollback = True

    def test_tables_start_empty(self):
        with transaction.atomic():
            assert emitted(connection) == []
            assert inbox.take_all(connection, ["a", "b", "a"]) == ["a", "b"]
            place()
        assert len(emitted(connection)) == 2

    test_tables_start_empty_again = test_tables_start_empty

    def test_missing_atomic_raises(self):
        with self.assertRaises(NoTransaction):
            place()


class CommittingWithoutRollback(Committing):
    # Runs last, because the content types that its flush creates would conflict.
    serialized_rollback = False
