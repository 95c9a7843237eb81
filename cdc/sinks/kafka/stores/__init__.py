"""The relay's own state in Kafka topics: positions, offsets and parked events.

Start with ``positions``. ``compacted_topic`` is the storage under both stores.
"""
