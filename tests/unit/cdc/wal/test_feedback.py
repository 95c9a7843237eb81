"""A status update releases no commit that waits for a synchronous standby."""

from hypothesis import given, seed
from hypothesis import strategies as st

from cdc.wal.feedback import Feedback, Writers
from walferry_base.lsn import Lsn


def updates(feedback, confirmed):
    return feedback.updates(received=Lsn(900), confirmed=Lsn(confirmed))


def test_progress_is_reported_as_it_is_without_synchronous_standbys():
    feedback = Feedback()
    assert not feedback.observe("", None)
    assert updates(feedback, 100) == [(900, 100)]


def test_nothing_unpublished_counts_as_written_beside_a_named_standby():
    feedback = Feedback()
    feedback.observe("standby_1", None)
    assert updates(feedback, 100) == [(100, 100)]


def test_flush_position_is_withdrawn_as_soon_as_the_setting_matches():
    feedback = Feedback()
    updates(feedback, 100)

    assert feedback.observe("*", Writers(5, Lsn(200), 7))
    assert updates(feedback, 150) == [(150, 0)]
    assert not feedback.observe("*", Writers(5, Lsn(300), 9))

    assert feedback.observe("standby_1", None)
    assert updates(feedback, 150) == [(150, 150)]


def test_slot_advances_although_some_writer_is_always_open():
    feedback = Feedback()
    feedback.observe("*", Writers(5, Lsn(200), 7))

    assert feedback.observe("*", Writers(7, Lsn(300), 9))
    assert updates(feedback, 250) == [(200, 200), (250, 0)]
    assert updates(feedback, 260) == [(260, 0)]


def test_slot_never_moves_back_nor_past_the_confirmed_position():
    feedback = Feedback()
    feedback.started(Lsn(250))
    feedback.observe("*", Writers(7, Lsn(200), 7))
    assert updates(feedback, 250) == [(250, 0)]

    feedback.observe("*", Writers(8, Lsn(400), 8))
    assert updates(feedback, 300) == [(300, 300), (300, 0)]


@seed(1)
@given(st.lists(st.sampled_from(["begin", "commit", "release", "look"]), max_size=60))
def test_no_flush_position_reaches_a_waiting_commit(steps):
    feedback, lsn, next_xid, working, waiting = Feedback(), 1, 1, [], {}
    for step in ["look", *steps]:
        if step == "begin":
            working.append(next_xid)
            next_xid += 1
        elif step == "commit" and working:
            lsn += 1
            waiting[working.pop()] = lsn
        elif step == "release" and waiting:
            del waiting[next(iter(waiting))]
        elif step == "look":
            xmin = min([*working, *waiting, next_xid])
            feedback.observe("*", Writers(xmin, Lsn(lsn), next_xid))

        *confirmations, last = updates(feedback, lsn)

        assert last.flushed == 0
        assert all(max(one) < end for one in confirmations for end in waiting.values())
