"""Indexes ``created_at``, so that retention does not read the whole outbox."""

from django.db import migrations

from walferry.django.schema import IndexOutbox


class Migration(migrations.Migration):
    """Adds the index, unless the table has an equivalent one."""

    atomic = False  # the index is built concurrently
    dependencies = [("walferry", "0002_txid_and_seq")]
    operations = [IndexOutbox()]
