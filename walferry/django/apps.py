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
        """Register the system checks, and create tables that no migration will."""
        register(check_task_brokers)
        pre_migrate.connect(create_unmigrated_tables, sender=self)
