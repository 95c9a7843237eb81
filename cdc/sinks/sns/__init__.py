"""Publishes events to Amazon SNS; most of the code is in :mod:`cdc.sinks.aws`."""
