"""The outbox table in Postgres, independently of how its changes are read.

``catalog`` reads the table's definition, ``requirements`` checks and creates what every
source needs, and ``snapshot`` reads its rows. Start at ``catalog.tables``.
"""
