"""Delayed events as a Django model, so that ``flush`` and ``dumpdata`` cover them."""

from django.db import models

from walferry.django.models import DumpManager


class DelayedEvent(models.Model):
    """An event that waits until it is due. Write it with ``walferry.emit``."""

    due_name = models.TextField(primary_key=True)
    due_at = models.DateTimeField()
    id = models.UUIDField()
    aggregatetype = models.TextField()
    aggregateid = models.TextField()
    type = models.TextField()
    payload = models.JSONField(null=True)
    headers = models.JSONField(null=True)

    objects = DumpManager()

    class Meta:
        base_manager_name = "objects"
        db_table = "outbox_delayed"

    def __str__(self) -> str:
        return f"{self.type} at {self.due_at}"
