"""The outbox table: its catalog entries, requirements, and snapshots of its rows.

Start at ``catalog.tables``.
"""
