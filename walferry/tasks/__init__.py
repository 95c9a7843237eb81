"""The internals of ``walferry.celery`` and ``walferry.dramatiq``.

Start with ``scope.py``, which finds a task's transaction and writes the task into it.
"""

from walferry.tasks.scope import tasks_in

__all__ = ["tasks_in"]
