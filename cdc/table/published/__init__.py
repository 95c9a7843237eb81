"""Answers "is this outbox row published?" for retention, recovery and the audit.

A row is published if its transaction is below the position's horizon, unless:

- it is in a gap, a range of transactions that the relay never read (``gaps``).
  ``rows_before_relay`` records such a gap for the rows that predate the relay;
- polling has no receipt for it (``receipts``);
- its event was parked, skipped or discarded (:mod:`cdc.parking.outcomes`).

``rows`` combines the first two. The position's side of this is pure, and is in
:mod:`cdc.position.horizon` and :mod:`cdc.position.gaps`.
"""
