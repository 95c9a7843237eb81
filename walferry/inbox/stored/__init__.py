"""Messages that wait in the consumer's database, for a retry or for an operator.

``queries.py`` finds the messages that are due, and ``due.py`` retries them, alone or in
batches. ``retrying.py`` has ``retry_due()`` and ``retry_parked()``.
"""
