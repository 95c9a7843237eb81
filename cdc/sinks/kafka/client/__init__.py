"""The Kafka client: connections, metadata, topics and an idempotent producer.

It is built on aiokafka's protocol classes, and is the only package that may use that
library's private names. Start with ``cluster``, then ``producer``.
"""
