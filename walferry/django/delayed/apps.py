"""The Django app configuration."""

from django.apps import AppConfig
from django.core.exceptions import ImproperlyConfigured


class DelayedConfig(AppConfig):
    """Registers the model and its migration."""

    name = "walferry.django.delayed"
    label = "walferry_delayed"
    verbose_name = "walferry delayed events"

    def ready(self) -> None:
        """Require the app that creates the outbox."""
        if not self.apps.is_installed("walferry.django"):
            raise ImproperlyConfigured(
                f'"{self.name}" also needs "walferry.django" in INSTALLED_APPS'
            )
