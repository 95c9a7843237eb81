"""The receiver for Kafka, with an adapter for each client library."""
