"""Which events are withheld: rejected ones, and those that they block."""

from typing import Any

import pytest

from cdc.errors import MappingError
from cdc.parking.log import RejectedEvent
from cdc.parking.order import ParkedHead
from cdc.parking.policy import Refusals
from tests.unit.cdc.outbox.rows import BEGUN, OUTBOX, PLAIN, columns, make
lazy from cdc.outbox import Event


def at(number: int) -> str:
    return f"0000-0000000000000ABC-{number:08X}"


def event(number: int, key: str | None = "k", topic: str = "order") -> Event:
    made = make(PLAIN, id=b"%d" % number, aggregatetype=topic.encode())
    made.headers[-3] = ("cdc.position", at(number).encode())
    return made._replace(key=None if key is None else key.encode())


def bad_row(refusals: Refusals, number: int, key: bytes | None = b"k") -> RejectedEvent:
    """Reject a row that has no id."""
    values = {"aggregatetype": b"order", "type": b"t", "payload": b"1"}
    relation, row = columns(id=None, aggregateid=key, **values)
    mapper = PLAIN.bind(relation, OUTBOX)
    headers = mapper.transaction_headers(BEGUN)
    with pytest.raises(MappingError) as error:
        mapper.event(row, headers, number)
    return refusals.refuse_row(mapper, row, headers, number, error.value)


def told(refusals: Refusals, *events: Event) -> dict[int, str | None]:
    """Classify events, and return why each is withheld, by its number."""
    return {
        int(dict(one.headers)["cdc.position"][-8:], 16): one.reason  # type: ignore[index]
        if isinstance(one, RejectedEvent)
        else None
        for one in refusals.mark(events)
    }


BEHIND = "an earlier event with its key is parked"


def test_no_filtering_is_needed_without_rejections() -> None:
    assert not Refusals().is_needed
    assert not Refusals("park", parked={}, refused={}).is_needed


def test_unmappable_row_raises_with_its_position() -> None:
    with pytest.raises(MappingError, match="its id is NULL") as error:
        bad_row(Refusals(), 3)

    assert error.value.event_position == at(3)


def test_only_the_requested_event_is_parked() -> None:
    refusals = Refusals(refused={at(3): "an operator has parked it"})

    refused = bad_row(refusals, 3)
    with pytest.raises(MappingError):
        bad_row(refusals, 4)

    assert "its id is NULL" in refused.reason
    assert told(refusals, refused, event(4)) == {3: refused.reason, 4: BEHIND}


def test_only_later_events_of_the_key_are_blocked() -> None:
    """A row with an unknown topic blocks its key in every topic."""
    refusals = Refusals("park")
    refused = bad_row(refusals, 3)

    found = told(
        refusals,
        *(event(1), event(2), refused, event(4, topic="bill"), event(5, "other")),
        *(event(6, None), event(7)),
    )

    none = dict.fromkeys((1, 2, 5, 6))
    assert found == none | {3: refused.reason, 4: BEHIND, 7: BEHIND}
    assert refusals.is_needed


def test_rejected_event_blocks_its_key_only_in_its_topic() -> None:
    refusals = Refusals("park", refused={at(2): "too large"})

    given = event(1), event(2), event(3), event(4, topic="bill")

    assert told(refusals, *given) == {1: None, 2: "too large", 3: BEHIND, 4: None}
    # Well past the rejected event, only the keys are compared.
    assert told(refusals, event(5), event(6, "other")) == {5: BEHIND, 6: None}


def test_rejection_blocks_its_key_even_before_an_already_parked_event() -> None:
    """The later event was parked before a crash, and the stream has restarted."""
    later = {at(4): ParkedHead("outbox.event.order", b"k", is_behind=False)}
    refusals = Refusals("park", parked=later, refused={at(2): "too large"})

    assert told(refusals, event(2), event(3)) == {2: "too large", 3: BEHIND}


def test_different_event_at_the_position_of_a_parked_one_is_delivered() -> None:
    """Adding an outbox table renumbers a transaction's events."""
    heads = {at(2): ParkedHead("outbox.event.order", b"k", is_behind=False)}

    same = Refusals("park", parked=heads, ids={at(2): event(2).event_id})
    other = Refusals("park", parked=heads, ids={at(2): "another id"})

    assert told(same, event(2)) == {2: ""}
    assert told(other, event(2)) == {2: None}
    # Both tables use serial ids, so the ids are equal.
    assert told(same, event(2, "another key")) == {2: None}


def test_key_blocking_can_be_disabled() -> None:
    refusals = Refusals("park", parks_key=False, refused={at(1): "too large"})

    assert told(refusals, event(1), event(2)) == {1: "too large", 2: None}
    assert told(refusals, event(3)) == {3: None}
    assert not refusals.is_needed


def test_event_without_a_key_blocks_nothing() -> None:
    refusals = Refusals("park")

    refused = bad_row(refusals, 1, None)

    assert told(refusals, refused, event(2)) == {1: refused.reason, 2: None}
    assert not refusals.is_needed


def test_skipped_event_is_marked_and_blocks_nothing() -> None:
    refusals = Refusals("skip", refused={at(2): "too large"})

    first, second, third = refusals.mark([bad_row(refusals, 1), event(2), event(3)])

    assert isinstance(first, RejectedEvent)
    assert isinstance(second, RejectedEvent)
    assert first.is_skipped
    assert second.is_skipped
    assert third == event(3)


def test_redelivered_parked_event_is_not_parked_again() -> None:
    """Also without a key. Events before a key's first parked one are not blocked."""
    heads: dict[str, Any] = {
        at(2): ParkedHead(None, b"k", is_behind=False),
        at(4): ParkedHead("outbox.event.order", None, is_behind=False),
        at(5): ParkedHead("outbox.event.order", b"k", is_behind=True),
    }
    refusals = Refusals("park", parked=heads)
    again = bad_row(refusals, 2)

    found = told(refusals, event(1), again, event(3), event(4, None), event(5))

    assert found == {1: None, 2: "", 3: BEHIND, 4: "", 5: ""}
    refusals.hold({})
    assert told(refusals, event(6)) == {6: None}


def test_size_limit_temporarily_withholds_large_events() -> None:
    refusals = Refusals("park", limits={"outbox.event.order": 3})
    large, small = event(1)._replace(value=b"123"), event(2, "x")._replace(value=b"12")

    reason = told(refusals, large, small, event(3)._replace(value=None))[1]
    refusals.forget_limits()

    assert reason is not None
    assert "3 bytes" in reason
    assert told(refusals, event(4, "y")._replace(value=b"1234")) == {4: None}


def test_unmappable_row_is_reported_with_its_mapping_error() -> None:
    refusals = Refusals("park", limits={"outbox.event.order": 3})
    refused = bad_row(refusals, 1)

    assert told(refusals, refused) == {1: refused.reason}
    assert "its id is NULL" in refused.reason


def test_event_already_in_the_sink_is_not_parked() -> None:
    """The limit was higher then, or keys were not blocked."""
    refusals = Refusals(
        "park",
        refused={at(2): "too large"},
        limits={"order": 1},
        is_there=lambda event: event.event_id in ("1", "4"),
    )

    found = told(refusals, *(event(number) for number in range(1, 6)))

    assert {number for number, reason in found.items() if reason is None} == {1, 4}
