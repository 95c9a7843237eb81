"""The outbox table as a Django model, for queries and for flushing between tests.

Write events with ``walferry.emit``, which validates them and requires a transaction.
"""

from __future__ import annotations

import uuid

from django.db import models


class OutboxEvent(models.Model):
    """An event that is published once its transaction commits."""

    id = models.UUIDField(primary_key=True, default=uuid.uuid4, editable=False)
    aggregatetype = models.TextField()
    aggregateid = models.TextField()
    type = models.TextField()
    payload = models.JSONField(null=True)
    headers = models.JSONField(null=True)
    created_at = models.DateTimeField(auto_now_add=True)

    class Meta:
        db_table = "outbox"
        verbose_name = "event"

    def __str__(self) -> str:
        return f"{self.type} of {self.aggregatetype} {self.aggregateid}"
