"""Publishes events to RabbitMQ as persistent messages with publisher confirms.

Start at ``sink``, then ``publisher``. ``routes`` and ``waiting`` keep events in order
while a routing key has no queue. ``stream`` is the sink for RabbitMQ streams.
"""
