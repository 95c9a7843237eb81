"""Django system checks that the relay can deliver the project's tasks."""

from __future__ import annotations

import sys
from typing import Any

from django.core.checks import Error

from walferry.errors import UsageError


def check_task_brokers(**_options: object) -> list[Any]:
    """Report each Celery app that uses the outbox with an unsupported broker."""
    if "celery" not in sys.modules:
        return []
    from celery._state import _get_active_apps
    from celery.utils.imports import symbol_by_name

    from walferry.celery import OutboxAMQP, check_broker

    errors = []
    for app in list(_get_active_apps()):
        if issubclass(symbol_by_name(app.amqp_cls), OutboxAMQP):
            try:
                check_broker(app)
            except UsageError as exc:
                errors.append(Error(str(exc), obj=app.main, id="walferry.E001"))
    return errors
