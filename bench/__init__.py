"""Benchmarks that compare walferry with its peers and with the machine's limits.

Start at ``python -m bench --help``. Every run starts its own Postgres and Kafka, and
records the machine that it ran on.
"""
