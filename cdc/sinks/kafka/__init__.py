"""Publishes events to Kafka, exactly once where the cluster allows it.

Start at ``sink``, then follow a batch through ``session``, ``sender`` and
``in_flight``. ``client`` speaks the protocol, ``exactly_once`` prevents duplicates
after a restart, and ``stores`` keeps positions and parked events in topics.
``partitioner`` chooses a record's partition, among as many as ``key_partitions`` says.
For ``cdc consumers``, ``backlogs`` counts unread events, in the topics that
``subscriptions`` finds by asking ``groups``.

``client`` has the connections, metadata, topic creation, the record format and the
producer, and is the relay's only user of aiokafka's undocumented names.
"""
