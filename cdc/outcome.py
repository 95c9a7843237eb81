"""Deprecated aliases; the definitions are in :mod:`cdc.parking`."""

from cdc.parking.entry import Entry, Outcome
from cdc.parking.load import load_outcomes
from cdc.parking.outcomes import HeldRows, NullIds, Outcomes, is_unique

__all__ = [
    "Entry",
    "HeldRows",
    "NullIds",
    "Outcome",
    "Outcomes",
    "is_unique",
    "load_outcomes",
]
