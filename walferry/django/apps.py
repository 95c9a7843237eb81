"""The Django app configuration."""

from django.apps import AppConfig
from django.core.checks import register

from walferry.django.checks import check_task_brokers


class WalferryConfig(AppConfig):
    """Registers the outbox model, its migrations and the system checks."""

    name = "walferry.django"
    label = "walferry"
    verbose_name = "walferry"

    def ready(self) -> None:
        """Register the system checks."""
        register(check_task_brokers)
