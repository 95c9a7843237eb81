"""Sends each event as a request to one HTTP endpoint.

Start at ``sink``. ``request`` builds the headers and signatures, and ``response``
decides whether an event is delivered, retried or rejected. Concurrency, order per key
and backoff come from :mod:`cdc.sinks.sender`.
"""
