"""Stores for sinks whose destination cannot hold positions or parked events.

Start at ``source_table``, the base of ``position_table`` and ``parking_table``.
"""
