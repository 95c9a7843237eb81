"""Among the skipped events, only those of unknown order wait for an operator."""

import pytest

from cdc.parking.entry import Entry, Outcome
from cdc.parking.log import ParkedLog
from cdc.parking.undecided import (
    ORDER_UNKNOWN,
    OUTDATED_IF_COMPACTED,
    POLICY_UNKNOWN,
    problems,
)


def test_events_that_were_skipped_as_rejected_are_not_undecided():
    blank = Entry._make([None] * len(Entry._fields))._replace(outcome=Outcome.SKIPPED)
    log = ParkedLog("shop")
    for position, reason in enumerate([ORDER_UNKNOWN, "too large", ORDER_UNKNOWN]):
        log.skipped[str(position)] = blank._replace(reason=reason)

    assert log.undecided == 2


def test_rows_of_a_topic_with_unknown_policy_are_not_advised_to_be_discarded():
    blank = Entry._make([None] * len(Entry._fields))._replace(outcome=Outcome.SKIPPED)
    log = ParkedLog("shop")
    log.skipped = {reason: blank._replace(reason=reason) for reason in POLICY_UNKNOWN}

    ((text, remedy),) = problems(log.undecided, log.policy_unknown)

    assert "2 rows" in text
    assert "DescribeConfigs" in remedy
    assert "discard" not in remedy


@pytest.mark.parametrize(
    ("stored", "undecided", "policy_unknown"),
    [
        ("the compacted topic may hold a newer value for its key", 1, 0),
        (
            (
                "its key has a newer record, and without DescribeConfigs it is unknown"
                " whether the topic is compacted"
            ),
            0,
            1,
        ),
        (
            (
                "its key may have a newer record, and without DescribeConfigs it is"
                " unknown whether the topic is compacted"
            ),
            0,
            1,
        ),
    ],
)
def test_reasons_that_releases_have_stored_are_recognized(
    stored, undecided, policy_unknown
):
    """These sentences are a stored format: never change them here."""
    blank = Entry._make([None] * len(Entry._fields))._replace(outcome=Outcome.SKIPPED)
    log = ParkedLog("shop")
    log.skipped = {"0": blank._replace(reason=stored)}

    assert (log.undecided, log.policy_unknown) == (undecided, policy_unknown)
    # Only the sentence that is certain lets a later replay omit the row.
    assert (stored == OUTDATED_IF_COMPACTED) is stored.startswith("its key has")
