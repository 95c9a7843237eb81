"""Recovery for a polling relay.

``diagnose`` finds out why the relay cannot continue. ``adopt`` makes its position agree
with the database, and ``replay`` publishes the rows that no poll has read.
"""
