"""The Django app configuration."""

from django.apps import AppConfig
from django.core.exceptions import ImproperlyConfigured


class DelayedConfig(AppConfig):
    """The Django app that adds the table for delayed events."""

    name = "walferry.django.delayed"
    label = "walferry_delayed"
    verbose_name = "walferry delayed events"

    def ready(self) -> None:
        """Raise ImproperlyConfigured unless ``walferry.django`` is installed too."""
        if not self.apps.is_installed("walferry.django"):
            raise ImproperlyConfigured(
                f'"{self.name}" also needs "walferry.django" in INSTALLED_APPS'
            )
