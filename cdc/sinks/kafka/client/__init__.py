"""The Kafka client: connections, metadata, topics and an idempotent producer.

It is built on aiokafka's protocol classes, and is the only package that may use that
library's undocumented names; ``test_library_names.py`` checks that each still exists.
Start with ``cluster``, then ``producer``.
"""
