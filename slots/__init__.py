"""Inspect, monitor and manage Postgres replication slots, whatever consumes them.

``catalog`` queries the server, ``state`` diagnoses the result, and
``watch`` repeats both to raise alarms. ``cli`` is the ``slots`` command. Start reading
at ``state/slot.py``.

This is separate from the relay, because a slot fills the disk fastest while its
consumer is down.
"""
