"""An oversized event's remedy reaches the alarm, through the parking store."""

import orjson

from cdc.errors import RecordRefused, RecordTooLarge
from cdc.outbox import Event
from cdc.outbox.oversized import cause_and_remedy, stored_reason
from cdc.parking.log import FAILURE, ParkedLog, RejectedEvent, document_of, reject
from cdc.parking.policy import Refusals
from cdc.parking.rejections import Rejections
from cdc.relay.health import Evidence, assess
from slots.state import Kind, Level
from tests.unit.cdc.parking.shop import Shop

TOO_LARGE = RecordTooLarge("big", hint="raise LIMIT", topic="t", limit_bytes=10)


def event(number, key=b"k", size=1):
    headers = [("cdc.position", position(number).encode())]
    return Event(str(number), "t", key, b"x" * size, headers, 0, key, size)


def position(number):
    return f"0000-{number:016X}-00000001"


def park(log, number, error):
    document = document_of(reject(event(number), stored_reason(error)))
    log.take(log.key_of(position(number)), document)


def fail(log, number, error):
    document = orjson.dumps({"reason": stored_reason(error)})
    log.take(log.key_of(FAILURE + position(number)), document)


def test_log_knows_the_latest_remedy_while_the_event_is_parked():
    log = ParkedLog("r", detailed=1)
    park(log, 1, RecordRefused("invalid", hint="correct it"))
    fail(log, 3, TOO_LARGE)  # no longer parked
    assert log.oversized_reason == ""

    park(log, 2, TOO_LARGE)
    assert cause_and_remedy(log.oversized_reason) == ("big", "raise LIMIT")
    fail(log, 2, RecordTooLarge("still big", hint="raise OTHER"))
    assert cause_and_remedy(log.oversized_reason) == ("still big", "raise OTHER")

    log.take(log.key_of(position(2)), None)
    assert log.oversized_reason == ""


def test_known_limit_parks_further_events_with_the_same_remedy():
    known = Rejections()
    known.learn(TOO_LARGE)
    refusals = Refusals(
        "stop", limits=known.limits, remedies=known.remedies, parks_oversized=True
    )

    large, behind, other = refusals.mark([event(1, size=10), event(2), event(3, b"o")])

    assert cause_and_remedy(large.reason)[1] == "raise LIMIT"
    assert behind.is_behind
    assert not isinstance(other, RejectedEvent)


def test_alarm_is_critical_even_beside_a_warning_of_its_kind():
    reason = stored_reason(TOO_LARGE)
    evidence = Evidence(
        state="streaming", parked=2, oversized_reason=reason, undecided=1
    )

    alarm = {one.kind: one for one in assess(evidence).own_alarms}[Kind.PARKED]

    assert alarm.level is Level.CRITICAL
    assert "raise LIMIT" in alarm.remedy


async def test_only_rejections_for_size_are_passed_by_default():
    parking = Shop("stop", parks_oversized=True).parking

    def rejection(kind, number):
        return kind("no", event_position=position(number))

    first = rejection(RecordTooLarge, 1)
    first.others = [rejection(RecordRefused, 2), rejection(RecordTooLarge, 3)]

    assert parking.learn(first)
    assert not parking.learn(rejection(RecordRefused, 4))
    # An event that is known is never sent again, so only the invalid one can be new.
    assert not parking.learn(rejection(RecordTooLarge, 3))
    assert parking.learn(rejection(RecordTooLarge, 2))
    assert not Shop("stop").parking.learn(rejection(RecordTooLarge, 1))
