"""A lost topic is remembered across restarts, for a day."""

from cdc.position import parse
from cdc.position.losses import (
    LOST_TOPIC_ALARM_MS,
    inherit_lost_topics,
    known_losses,
    lost_topics,
    with_lost_topics,
)
from tests.unit.cdc.position.positions import position


def test_lost_topic_is_stored_and_reported_until_its_alarm_ends():
    lost = lost_topics(None, {"orders": 1000}, 2000)
    stored = parse(position().with_recovery(lost_topics=lost).document())

    (loss,) = known_losses(stored, 2000)

    assert ("orders" in loss.text, "cdc audit" in loss.remedy) == (True, True)
    assert lost_topics(stored, {"orders": 3000}, 4000) == (("orders", 3000),)
    assert known_losses(stored, 1000 + LOST_TOPIC_ALARM_MS) == []


def test_remedy_for_a_lost_queue_is_a_replay():
    stored = with_lost_topics(position(), {"queue 'mail'": 1000}, 2000)

    (loss,) = known_losses(stored, 2000)

    assert loss.text.startswith("queue 'mail'")
    assert "cdc replay --since" in loss.remedy


def test_new_epoch_inherits_lost_topics():
    old = with_lost_topics(position(), {"orders": 1000}, 2000)
    new = inherit_lost_topics(position(), old)
    assert lost_topics(new, {}, 2000) == (("orders", 1000),)
