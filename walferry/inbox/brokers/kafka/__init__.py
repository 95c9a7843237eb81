"""The receiver for Kafka, with an adapter for each client library.

- ``client.py`` is the receiver, and ``confluent.py`` and ``aio.py`` are its adapters.
  ``settings.py`` has safe settings, ``contact.py`` notices an outage, and ``jumps.py``
  deleted records.
- ``bookkeeper.py`` ties the commits to bookmarks in the database. ``bookmarks.py`` has
  their rules, ``bookmark_rows.py`` their rows, and ``comparing.py`` applies the rules.
"""
