"""Keeps recovery from leaving an outdated value last in a compacted topic.

Start with ``newer_values``, which decides what happens to each row. The other modules
only collect its evidence: ``transactions`` compares transaction ids, ``copies``
compares the other columns of a row whose ``txid`` may have been copied, and
``sort_order`` tells whether such a copy may have displaced a row.
"""
