"""The Django app configuration."""

from django.apps import AppConfig
from django.core.checks import register
from django.db.models.signals import post_migrate, pre_migrate

from walferry.django.checks import check_task_brokers
from walferry.django.commit_hooks import keep_skipped_tasks
from walferry.django.schema import (
    create_tables_on_demand,
    create_unmigrated_tables,
    stop_creating_tables,
)


class WalferryConfig(AppConfig):
    """Registers the models, their migrations and the system checks."""

    name = "walferry.django"
    label = "walferry"
    verbose_name = "walferry"

    def ready(self) -> None:
        """Register the system check, and the hooks for tasks and missing tables."""
        register(check_task_brokers)
        keep_skipped_tasks()
        pre_migrate.connect(create_unmigrated_tables, sender=self)
        pre_migrate.connect(create_tables_on_demand, sender=self)
        post_migrate.connect(stop_creating_tables, sender=self)
