"""The walferry relay: publishes committed outbox rows from Postgres to a broker.

Start at ``cli.run`` for the process, or at ``relay`` for the data path.
"""
