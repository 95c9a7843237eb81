"""The project's tests of delayed events, with ``walferry.django.delayed`` installed."""

from datetime import timedelta

from django.core.management import call_command
from django.db import connection, transaction
from django.test import TransactionTestCase

from walferry import cancel, emit
from walferry.testing import assert_cancelled, assert_scheduled, scheduled


class Reminders(TransactionTestCase):
    databases = "__all__"

    def setUp(self):
        with transaction.atomic():
            emit(connection, "order", 1, "Overdue", {"a": 1}, delay=timedelta(days=3))
        self.reminder = assert_scheduled(connection, "Overdue")

    def test_cancellation(self):
        with transaction.atomic(), self.assertNumQueries(1):
            assert cancel(connection, self.reminder.id)
        assert_cancelled(connection, self.reminder)

    def test_dump_carries_what_waits(self):
        call_command("dumpdata", output="dump.json")
        call_command("flush", interactive=False, inhibit_post_migrate=True)
        assert scheduled(connection) == []
        call_command("loaddata", "dump.json")
        assert_scheduled(connection, "Overdue", payload={"a": 1}, name=self.reminder.id)

    def test_model_matches_its_migration(self):
        call_command("makemigrations", check=True, dry_run=True)
