"""Creates the outbox table, as ``cdc init`` does, and the inbox tables."""

import uuid

from django.db import migrations, models

from walferry.django.schema import CreateTables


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
                    options={"db_table": "outbox", "verbose_name": "event"},
                )
            ],
        )
    ]
