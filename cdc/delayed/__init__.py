"""Delayed events, which wait in a table next to their outbox until they are due.

``mover`` then moves them into the outbox, where they are rows like any other: sources,
positions, recovery and sinks know nothing of this package. ``waiting`` counts what is
left, and ``watch`` raises its alarm even if nothing moves events. The table itself is
defined in the service library, in ``walferry/delayed.sql``.
"""
