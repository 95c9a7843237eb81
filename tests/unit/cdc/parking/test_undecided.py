"""Among the skipped events, only those of unknown order wait for an operator."""

from cdc.parking.entry import Entry, Outcome
from cdc.parking.log import ParkedLog
from cdc.parking.undecided import ORDER_UNKNOWN


def test_events_that_were_skipped_as_rejected_are_not_undecided():
    blank = Entry._make([None] * len(Entry._fields))._replace(outcome=Outcome.SKIPPED)
    log = ParkedLog("shop")
    for position, reason in enumerate([ORDER_UNKNOWN, "too large", ORDER_UNKNOWN]):
        log.skipped[str(position)] = blank._replace(reason=reason)

    assert log.undecided == 2
