"""The Django app configuration."""

from django.apps import AppConfig
from django.core.checks import register
from django.db.models.signals import pre_migrate

from walferry.django.checks import check_task_brokers
from walferry.django.schema import create_unmigrated_tables


class WalferryConfig(AppConfig):
    """Registers the models, their migrations and the system checks."""

    name = "walferry.django"
    label = "walferry"
    verbose_name = "walferry"

    def ready(self) -> None:
        """Register the system check, and a ``pre_migrate`` hook that creates tables.

        The hook acts only where migrations do not: on SQLite, or if they are disabled.
        """
        register(check_task_brokers)
        pre_migrate.connect(create_unmigrated_tables, sender=self)
