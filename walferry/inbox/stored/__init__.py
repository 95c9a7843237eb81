"""Messages that wait in the consumer's database, for a retry or for an operator.

- ``failures.py`` counts a message's failures and stores it, and ``states.py`` has every
  encoding of its state.
- ``queries.py`` finds the messages that are due, and ``due.py`` retries them, alone
  or in batches. ``retrying.py`` has ``retry_due()`` and ``retry_parked()``.
"""
