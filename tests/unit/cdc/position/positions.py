"""Helpers for position tests: an example record, and a strategy for any record."""

from dataclasses import fields, replace
from typing import Any

from hypothesis import strategies as st

from cdc.position import (
    Covered,
    FailedTransaction,
    Gap,
    Identity,
    LastTransaction,
    Latest,
    Outage,
    Overlap,
    Position,
    TransactionSample,
    Unfinished,
)
from walferry_base.lsn import Lsn

LIMIT = 1 << 64
SYSTEM = "7300000000000000001"
PARTS = {"publication walferry": "16400:740", "table public.outbox": "16402:741"}

lsns = st.integers(0, LIMIT - 1).map(Lsn)
numbers = st.integers(0, LIMIT)
texts = st.text(max_size=12)
snapshots = st.builds(
    lambda xmin, xmax, running: f"{xmin}:{xmax}:{','.join(map(str, running))}",
    numbers,
    numbers,
    st.lists(numbers, max_size=3),
)
latest = st.none() | st.builds(Latest, texts, texts)
GROUPS = ("identity", "coverage", "parking", "recovery", "losses", "polling")


def changed(base: Position, **changes: Any) -> Position:
    """Return a position with these fields replaced, in whichever group they are."""
    for name in GROUPS:
        group = getattr(base, name)
        own = {f.name: changes.pop(f.name) for f in fields(group) if f.name in changes}
        changes[name] = replace(group, **own)
    return replace(base, **changes)


def position(end_lsn: int = 1000, **changes: Any) -> Position:
    """Return the position of a relay that is at ``end_lsn``."""
    identity = Identity(
        system_id=SYSTEM,
        timeline=1,
        database="shop",
        slot="walferry",
        plugin="pgoutput",
        fingerprint=PARTS,
    )
    base = Position(
        name="shop.walferry", term=3, epoch=0, end_lsn=Lsn(end_lsn), identity=identity
    )
    return changed(base, **changes)


positions = st.builds(
    position,
    name=texts,
    term=numbers,
    epoch=numbers,
    system_id=texts,
    timeline=numbers,
    database=texts,
    slot=texts,
    plugin=texts,
    end_lsn=lsns,
    last_transaction=st.none()
    | st.builds(LastTransaction, lsns, numbers, numbers, texts),
    horizon=st.none() | numbers,
    covered=st.lists(
        st.builds(
            Covered,
            numbers,
            numbers,
            st.lists(st.builds(Gap, numbers, numbers, latest), max_size=3).map(tuple),
        ),
        max_size=3,
    ).map(tuple),
    samples=st.lists(
        st.tuples(numbers, numbers, lsns, numbers).map(lambda v: TransactionSample(*v)),
        max_size=3,
    ).map(tuple),
    fingerprint=st.dictionaries(texts, texts, max_size=3),
    stored_at_ms=numbers,
    unfinished=st.none()
    | st.builds(
        Unfinished,
        run_id=texts,
        bounds=st.dictionaries(texts, texts, max_size=2),
        began_at_ms=numbers,
    ),
    overlap=st.none() | st.builds(Overlap, snapshots, lsns),
    given_up=lsns,
    doubt=texts,
    recovered=st.lists(texts, max_size=2).map(tuple),
    recovered_at_ms=numbers,
    server_started_us=numbers,
    failed=st.none() | st.builds(FailedTransaction, lsns, st.booleans()),
    skipped=st.lists(lsns, max_size=2).map(tuple),
    outage=st.none() | st.builds(Outage, st.none() | lsns, lsns, numbers, numbers),
)
"""A Hypothesis strategy for any valid position."""
