"""The loop of ``Inbox.run()``, for every broker and concurrency.

- ``loop.py`` is the loop, and only it waits. ``applying.py`` hands it new messages, in
  the order that ``scheduler.py`` allows, and ``upkeep.py`` the stored ones.
- ``workers.py`` runs both, with a connection from ``pools.py`` and the context
  variables of ``contexts.py``.
- ``backpressure.py`` pauses a topic or queue, and ``batch_sizes.py`` splits a batch
  that failed.
- ``signals.py`` stops the loop, ``pause_watch.py`` has what it knows of an operator's
  pause, and ``read_only.py`` ends a loop that cannot reach the primary.
- ``continuity.py`` notices that the database has lost commits, and ``server.py`` keeps
  transactions on the server that it has checked. ``loss.py`` names the kinds of loss.
- ``rivals.py`` notices two loops that split an event's effects, and ``timings.py``
  feeds the metrics.
"""
