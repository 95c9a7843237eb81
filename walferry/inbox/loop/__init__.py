"""The loop of ``Inbox.run()``, for every broker and concurrency.

- ``loop.py`` is the loop, and only it waits. ``applying.py`` hands it new messages, in
  the order that ``scheduler.py`` allows, and ``upkeep.py`` the stored ones.
- ``workers.py`` runs both, with a connection from ``pools.py`` and the context
  variables of ``contexts.py``.
- ``backpressure.py`` pauses a topic or queue.
- ``signals.py`` stops the loop, ``pause_watch.py`` has what it knows of an operator's
  pause, and ``read_only.py`` ends a loop that cannot reach the primary.
- ``continuity.py`` notices that the database has lost commits.
"""
