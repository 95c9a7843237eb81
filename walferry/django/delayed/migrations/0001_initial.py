"""Creates the table for delayed events, as ``cdc init`` does."""

from django.db import migrations, models

from walferry.django.schema import CreateDelayedTable


class Migration(migrations.Migration):
    """Creates the table for delayed events.

    Migrating backwards keeps the table, because events may still wait in it.
    """

    initial = True
    dependencies = (("walferry", "0001_initial"),)
    operations = (
        migrations.SeparateDatabaseAndState(
            [CreateDelayedTable()],
            [
                migrations.CreateModel(
                    "DelayedEvent",
                    [
                        (
                            "due_name",
                            models.TextField(primary_key=True, serialize=False),
                        ),
                        ("due_at", models.DateTimeField()),
                        ("id", models.UUIDField()),
                        ("aggregatetype", models.TextField()),
                        ("aggregateid", models.TextField()),
                        ("type", models.TextField()),
                        ("payload", models.JSONField(null=True)),
                        ("headers", models.JSONField(null=True)),
                    ],
                    options={
                        "db_table": "outbox_delayed",
                        "base_manager_name": "objects",
                    },
                )
            ],
        ),
    )
