"""Adds the columns that record the order of events, without rewriting the table."""

from django.db import migrations

from walferry.django.schema import UpgradeOutbox


class Migration(migrations.Migration):
    """Adds ``txid`` and ``seq``.

    The model does not map these columns, so it works with or without them.
    """

    atomic = False  # the index is built concurrently
    dependencies = [("walferry", "0001_initial")]
    operations = [UpgradeOutbox()]
