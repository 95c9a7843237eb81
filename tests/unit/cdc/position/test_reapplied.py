"""Which changes of a publication the relay may recover from by itself."""

import pytest

from cdc.position import Publication, SourceMismatch, verify_publication
from cdc.position.diagnosis import needs_operator
from tests.unit.cdc.relay.parts import stored_position

OWNER, TABLE = "owner of publication p", "table public.outbox"
FILTER, STORAGE = "row filter of public.outbox", "storage of public.outbox 12"
STORED = {
    "publication p": "1:2",
    OWNER: "10 options",
    TABLE: "3:4",
    FILTER: "filter",
    STORAGE: "7",
}


def is_automatic(changes, stored=STORED, outside=()):
    parts = STORED | {"publication p": "1:9"} | changes
    now = Publication(
        parts={part: version for part, version in parts.items() if version},
        tables={"public.outbox": [TABLE, "schema public"]},
        outside=outside,
    )
    position = stored_position(1000, fingerprint=stored)
    with pytest.raises(SourceMismatch) as found:
        verify_publication(position, now, resumes_at=position.end_lsn)
    return not needs_operator(found.value.at(position).diagnosis)


@pytest.mark.parametrize("changes", [{}, {TABLE: "5:9"}])
def test_same_definition_needs_no_operator(changes):
    assert is_automatic(changes)


@pytest.mark.parametrize(
    "changes",
    [
        {OWNER: "10 other"},
        {FILTER: "other"},
        {FILTER: None},
        {STORAGE: "8"},
        {TABLE: None, "schema public": "6:9"},
        {"table public.added": "6:9"},
    ],
)
def test_any_other_change_needs_one(changes):
    assert not is_automatic(changes)


def test_table_outside_the_publication_needs_one():
    assert not is_automatic({}, outside=["public.outbox"])


def test_position_without_the_options_needs_one():
    stored = {part: version for part, version in STORED.items() if part != OWNER}

    assert not is_automatic({}, stored)
