"""``Inbox.run()``. Start with ``loop.py``; ``client.py`` is its view of Kafka."""
