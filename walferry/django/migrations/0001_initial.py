"""Creates the outbox table, as ``cdc init`` does, and the inbox tables."""

import uuid

from django.db import migrations, models

from walferry.django.models import JsonText
from walferry.django.schema import CreateTables


def _inbox_model(
    name: str, table: str, **fields: models.Field
) -> migrations.CreateModel:
    return migrations.CreateModel(
        name,
        [("consumer", models.TextField()), *fields.items()],
        options={
            "db_table": table,
            "base_manager_name": "objects",
            "default_permissions": (),
        },
    )


class Migration(migrations.Migration):
    """Creates the missing tables, and leaves existing ones unchanged."""

    initial = True
    dependencies = []
    operations = [
        migrations.SeparateDatabaseAndState(
            # Migrating backwards keeps the tables, because events may still be
            # unpublished or be redelivered.
            [CreateTables()],
            [
                migrations.CreateModel(
                    "OutboxEvent",
                    [
                        (
                            "id",
                            models.UUIDField(
                                default=uuid.uuid4,
                                editable=False,
                                primary_key=True,
                                serialize=False,
                            ),
                        ),
                        ("aggregatetype", models.TextField()),
                        ("aggregateid", models.TextField()),
                        ("type", models.TextField()),
                        ("payload", models.JSONField(null=True)),
                        ("headers", models.JSONField(null=True)),
                        ("created_at", models.DateTimeField(auto_now_add=True)),
                    ],
                    options={
                        "db_table": "outbox",
                        "verbose_name": "event",
                        "base_manager_name": "objects",
                    },
                ),
                _inbox_model(
                    "InboxEvent",
                    "walferry_inbox",
                    event_id=models.TextField(primary_key=True, serialize=False),
                    taken_at=models.DateTimeField(),
                ),
                _inbox_model(
                    "InboxFailure",
                    "walferry_inbox_failed",
                    number=models.BigAutoField(primary_key=True, serialize=False),
                    event_id=models.TextField(),
                    is_parked=models.BooleanField(),
                    attempts=models.IntegerField(),
                    failed_at=models.DateTimeField(),
                    error=models.TextField(null=True),
                    ordered_by=models.TextField(null=True),
                    topic=models.TextField(),
                    key=models.BinaryField(null=True),
                    value=models.BinaryField(null=True),
                    headers=JsonText(),
                ),
                _inbox_model(
                    "InboxOffset",
                    "walferry_inbox_offsets",
                    topic=models.TextField(primary_key=True, serialize=False),
                    partition=models.IntegerField(),
                    epoch=models.BigIntegerField(),
                    last_offset=models.BigIntegerField(),
                    last_id=models.TextField(),
                ),
                _inbox_model(
                    "InboxVersion",
                    "walferry_inbox_versions",
                    aggregate=models.TextField(primary_key=True, serialize=False),
                    version=models.BigIntegerField(),
                ),
            ],
        )
    ]
