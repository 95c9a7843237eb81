"""wal2json selects rows by table name, so a rename may have left rows out."""

import pytest

from cdc.position import Publication, SourceMismatch, verify_publication
from tests.unit.cdc.position.positions import position

STORED = position(fingerprint={"name of 16384": "740 10 public.out: box"})


def verify(version, stored=STORED):
    now = Publication(parts={"name of 16384": version})
    verify_publication(stored, now, resumes_at=None)


@pytest.mark.parametrize(
    ("version", "named"),
    [
        ("750 10 public.events", "public.events (was public.out: box)"),
        ("740 10 shop.out: box", "shop.out: box (was public.out: box)"),
        ("750 10 public.out: box", "public.out: box"),
    ],
    ids=["table", "schema", "reverted"],
)
def test_renamed_table_fails_verification(version, named):
    with pytest.raises(SourceMismatch) as stop:
        verify(version)

    assert str(stop.value).startswith(f"name of table {named}: changed since")


def test_changed_owner_or_position_without_table_names_passes_verification():
    verify("750 11 public.out: box")
    verify("750 10 public.events", position(fingerprint={}))
