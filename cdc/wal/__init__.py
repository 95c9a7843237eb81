"""Decodes the bytes of a logical replication stream into changes, without any I/O.

Start reading at ``changes.py``, which defines the output. ``frames`` handles the
replication protocol, and ``pgoutput`` and ``wal2json`` decode the plugins' messages.
"""
