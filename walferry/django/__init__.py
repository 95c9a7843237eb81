"""The Django app, which creates the outbox and inbox tables in its migrations.

Add ``walferry.django`` to INSTALLED_APPS. Start with ``schema.py`` for the migration
operations; ``tasks.py`` is the backend for Django's task framework, and
``commit_hooks.py`` sends the tasks that a failed ``on_commit()`` callback would cancel.
"""

import django  # noqa: F401

from walferry.releases import require_release

require_release("django")
