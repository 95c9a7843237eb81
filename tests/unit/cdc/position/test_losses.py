"""A known loss is stored, and survives every new position."""

import pytest

from cdc.position import parse
from cdc.position.losses import (
    MAX_LOST_TOPICS,
    inherit_losses,
    may_have_pruned_last_row,
    with_lost_topics,
)
from cdc.position.record import DeletedRows, LastTransaction, Outage, PollId
from tests.unit.cdc.position.positions import position
from walferry_base.lsn import Lsn

OUTAGE = Outage(Lsn(500), Lsn(900), 0, 1000)
POLL = PollId(1, 1)


def test_lost_topic_is_stored_with_its_latest_time():
    stored = parse(with_lost_topics(position(), {"orders": 1000}).document())

    (loss,) = with_lost_topics(stored, {"orders": 3000}).losses.listed

    assert stored.losses.lost_topics == (("orders", 1000),)
    assert loss == ("orders", 3000)
    assert ("orders" in loss.text, "cdc audit" in loss.remedy) == (True, True)


def test_only_the_newest_lost_topics_are_listed():
    noticed = {f"t{n}": n for n in range(MAX_LOST_TOPICS + 1)}

    listed = dict(with_lost_topics(position(), noticed).losses.lost_topics)

    assert noticed.keys() - listed.keys() == {"t0"}


def test_remedy_for_a_lost_queue_is_a_replay():
    (loss,) = with_lost_topics(position(), {"queue 'mail'": 1000}).losses.listed

    assert loss.text.startswith("queue 'mail'")
    assert "cdc replay --since" in loss.remedy


@pytest.mark.parametrize("poll", [None, POLL])
def test_fresh_position_stores_every_loss_of_the_old_one(poll):
    old = position(outage=OUTAGE, deleted_rows=DeletedRows(1, 2, 3), has_parked=True)
    old = with_lost_topics(old, {"orders": 1000})

    new = inherit_losses(position(poll=poll), old, is_same_history=True)

    stored = parse(new.document())
    assert (stored.losses, stored.parking) == (old.losses, old.parking)
    assert len(stored.losses.listed) == 3


def test_outage_inherited_from_another_cluster_names_no_lsn_ahead_of_the_slot():
    old = position(outage=OUTAGE)

    on_slot = inherit_losses(position(100), old).losses.outage
    polling = inherit_losses(position(100, poll=POLL), old).losses.outage

    assert on_slot == Outage(None, Lsn(100), 0, 1000)
    assert polling == Outage(None, Lsn(900), 0, 1000)


@pytest.mark.parametrize(
    ("horizon", "keep_s", "may_have"),
    [
        (77, None, False),
        ((1 << 32) + 77, 1, False),
        (78, None, True),
        (None, None, True),
        (78, 60, True),
        (78, 61, False),
    ],
)
def test_row_may_be_pruned_below_the_horizon_unless_it_is_too_young(
    horizon, keep_s, may_have
):
    last = LastTransaction(Lsn(90), 77, 1_000_000)
    known = position(100, horizon=horizon, last_transaction=last)

    assert may_have_pruned_last_row(known, keep_s=keep_s, now_s=61) == may_have
