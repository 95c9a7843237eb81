"""Applies messages in a transaction, for ``process()`` and for the loop.

- ``start.py`` skips a message that is too old, and ``identifying.py`` identifies the
  others. ``deduplication.py`` tracks the ids, and ``versions.py`` the versions of
  aggregates.
- ``single.py`` tries a message once, and ``batches.py`` a batch, whose events
  ``batch_boundary.py`` and ``django_callbacks.py`` separate. ``repeating.py`` repeats
  them for ``process()``, with the waits of ``backoff.py``.
- ``handlers.py`` calls a handler, ``guard.py`` keeps it from ending the transaction,
  and ``transient.py`` classifies its failure. ``failures.py`` counts it and stores the
  message, and ``batch_sizes.py`` splits a batch that failed.
- ``rivals.py`` notices two loops that split an event's effects.
"""
