"""Recovery for a relay with a slot, after that is lost or the server has changed.

``diagnose`` finds out why the relay cannot continue. ``resnapshot`` creates a new slot,
and publishes the missed rows from the table. ``adopt`` continues without those rows,
and ``replay`` publishes them later.
"""
