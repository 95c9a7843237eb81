"""Publishes events to Amazon SNS; most of the code is in :mod:`cdc.sinks.aws`.

``subscriptions`` makes events wait while their topic has no subscriber.
"""
