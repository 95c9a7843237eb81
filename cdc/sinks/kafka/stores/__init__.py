"""The relay's own state in Kafka topics: positions, offsets and parked events.

Start with ``positions``. ``compacted_topic`` has the base class of the position store
and the parking store. ``marker_ranges`` is what ``cdc consumers`` knows of deleted
transaction markers.
"""
