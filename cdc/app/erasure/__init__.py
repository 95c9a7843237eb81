"""Runs ``cdc erase``, which deletes the events of some aggregates wherever they wait.

Start at ``steps``. A *copy* is an event outside the outbox: one that the relay has
parked or skipped, or that an inbox has stored. ``ownership`` decides whether a copy is
to be erased. ``outboxes`` and ``inboxes`` have the queries, and ``report`` the output.
"""
