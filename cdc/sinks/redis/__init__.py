"""Appends events to Redis Streams, and Celery tasks to kombu's lists.

Start at ``sink``. ``session`` appends each event once, ``barrier`` makes the appends
durable, and ``positions`` stores a position only after that. ``memory`` decides whether
Redis has room for an append.
"""
