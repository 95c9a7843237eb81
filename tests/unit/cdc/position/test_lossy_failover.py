"""A promoted standby lacks published events."""

from dataclasses import replace

import pytest

from cdc.position import (
    Covered,
    LastTransaction,
    MismatchCause,
    ResumeFilter,
    ServerState,
    SourceMismatch,
    acknowledged,
    parse,
    verify,
)
from cdc.position.resume import after_lossy_failover
from cdc.wal.changes import Begin
from tests.unit.cdc.position.positions import PARTS, SYSTEM, position
from tests.unit.cdc.relay.parts import event, relation, transaction
from tests.unit.cdc.relay.test_assembler import Played
from walferry_base.lsn import Lsn

SWITCH = Lsn(2000)
PROMOTED = ServerState(
    system_id=SYSTEM,
    timeline=2,
    switches={1: SWITCH},
    wal_position=Lsn(9000),
    database="shop",
    slot=None,
)


def begin(resume, commit_lsn):
    begun = Begin(xid=7, commit_lsn=Lsn(commit_lsn), committed_at_us=0)
    resume.begin(begun)
    return resume.is_already_published(), resume.earlier_epoch(begun), resume.is_open


@pytest.mark.parametrize(
    ("published", "cause"),
    [(1992, MismatchCause.DROPPED), (2000, MismatchCause.TIMELINE)],
)
def test_events_in_the_sink_reveal_a_loss_that_the_stored_position_does_not(
    published, cause
):
    with pytest.raises(SourceMismatch) as stop:
        verify(position(1000), replace(PROMOTED, published=Lsn(published)))

    assert stop.value.cause is cause


def test_events_acknowledged_before_the_timeline_switch_are_not_resent():
    covered = (Covered(1, 700, ()),)
    lost = LastTransaction(Lsn(3000), 9, 0)

    adopted = after_lossy_failover(
        position(3000, last_transaction=lost, covered=covered), PROMOTED
    )

    assert (adopted.epoch, adopted.identity.timeline, adopted.end_lsn) == (1, 2, SWITCH)
    assert (adopted.coverage.covered, adopted.identity.fingerprint) == (covered, PARTS)
    resume = ResumeFilter(adopted, start=Lsn(500), end_lsn=adopted.end_lsn)
    assert begin(resume, 1992) == (True, 0, False)
    assert begin(resume, 2000) == (False, None, True)


def test_unacknowledged_events_keep_their_epoch_across_two_failovers():
    again = replace(PROMOTED, timeline=3, switches={1: SWITCH, 2: Lsn(4000)})

    once = after_lossy_failover(position(1000), PROMOTED)
    twice = parse(after_lossy_failover(once, again).document())

    resume = ResumeFilter(twice, start=Lsn(1000), end_lsn=twice.end_lsn)
    assert begin(resume, 1992) == (False, 0, False)
    assert begin(resume, 2000) == (False, 1, False)
    assert begin(resume, 4000) == (False, None, True)
    assert acknowledged(twice, SWITCH).epoch_starts == (4000,)


async def test_event_before_the_timeline_switch_keeps_its_original_position():
    adopted = after_lossy_failover(position(1000, epoch=5), PROMOTED)
    played = Played(ResumeFilter(adopted, start=Lsn(1000), end_lsn=adopted.end_lsn))

    await played.play(*transaction(0x600, relation(), event(1)))

    (resent,) = played.subject.flush().events
    assert dict(resent.headers)["cdc.position"] == b"0005-0000000000000600-00000000"
