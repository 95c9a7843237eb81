"""Sends events and Celery tasks to Amazon SQS; see also :mod:`cdc.sinks.aws`."""
