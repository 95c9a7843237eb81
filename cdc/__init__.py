"""The walferry relay: publishes committed outbox rows from Postgres to a broker.

Start at ``cli.run`` for the process, or at ``relay`` for the data path.

A *position* is the relay's whole checkpoint: an LSN, and what the relay knows about the
server and tables that it belongs to. ``docs/glossary.md`` defines the other terms.
"""
