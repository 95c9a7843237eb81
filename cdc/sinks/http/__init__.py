"""Sends each event as a request to one HTTP endpoint.

Start at ``sink``. ``request`` builds the headers and signatures, and ``response``
reads the status. Concurrency, order per key, backoff and the decision to reject an
event come from :mod:`cdc.sinks.sender`.
"""
