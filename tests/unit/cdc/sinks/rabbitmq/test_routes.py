"""When a route may send a message, and when the message counts as delivered."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cdc.outbox.topic import SEPARATOR
from cdc.sinks.rabbitmq import routes as module
from cdc.sinks.rabbitmq.routes import Routes
from cdc.sinks.rabbitmq.waiting import Message


def message(name: str) -> Message:
    """Build a message for the route that its name starts with."""
    return Message(name[0], name, b"", None)


def added(*names: str, routes: Routes | None = None) -> Routes:
    routes = routes or Routes()
    for name in names:
        routes.add([message(name)])
    return routes


def marks(messages: list[Message]) -> list[str]:
    return [one.mark for one in messages]


def proven(*names: str) -> Routes:
    """Return routes that have each delivered one message."""
    routes = added(*names)
    for one in routes.take(0.0):
        routes.confirmed(one.tag, 0.0, multiple=False)
    return routes


def test_new_route_sends_one_message_without_blocking_others() -> None:
    routes = added("a1", "a2", "b1", "a3")

    first = routes.take(0.0)
    assert marks(first) == ["a1", "b1"]
    assert marks(routes.confirmed(first[0].tag, 0.0, multiple=False)) == ["a1"]
    added("a4", routes=routes)

    assert marks(routes.take(0.0)) == ["a2", "a3", "a4"]


def test_one_confirm_can_cover_many_messages() -> None:
    routes = added("a1", "a2", "b2", "a3", routes=proven("a0", "b0"))
    sent = routes.take(0.0)

    assert marks(routes.confirmed(sent[2].tag, 0.0, multiple=True)) == marks(sent[:3])
    assert routes.confirmed(sent[2].tag, 0.0, multiple=False) == []
    assert list(routes.sent) == [sent[3].tag]


def test_message_counts_as_delivered_only_once_earlier_ones_are_confirmed() -> None:
    routes = added("a1", "a2", routes=proven("a0"))
    first, second = routes.take(0.0)

    assert routes.confirmed(second.tag, 0.0, multiple=False) == []
    found = routes.confirmed(first.tag, 0.0, multiple=False)

    assert marks(found) == ["a1", "a2"]


def test_returned_message_is_resent_with_its_successors() -> None:
    routes = added("a1", "a2", "a3", "b1", routes=proven("a0", "b0"))
    sent = routes.take(0.0)

    assert routes.returned("a", "a2")
    assert routes.returned("a", "a3")
    added("a4", routes=routes)
    assert routes.take(0.0) == []
    delivered = routes.confirmed(sent[-1].tag, 0.0, multiple=True)

    assert marks(delivered) == ["a1", "b1"]
    assert routes.held["a"].startswith("leads to no queue: bind one (`cdc init --queue")
    assert routes.waiting("a") == 3
    routes.resume(0.1)
    assert routes.take(0.1) == []
    assert routes.waiting("a") == 3
    routes.resume(0.2)
    (again,) = routes.take(0.2)
    assert again.mark == "a2"
    assert marks(routes.confirmed(again.tag, 0.2, multiple=False)) == ["a2"]
    assert routes.held == {}
    assert marks(routes.take(0.2)) == ["a3", "a4"]


def test_nacks_in_any_order_resend_from_the_earliest() -> None:
    routes = added("a1", "a2", "a3", routes=proven("a0"))
    first, second, third = routes.take(0.0)

    assert routes.refused(third.tag, 0.0, multiple=False) == []
    assert routes.refused(second.tag, 0.0, multiple=False) == []
    found = routes.confirmed(first.tag, 0.0, multiple=False)

    assert marks(found) == ["a1"]
    assert "full" in routes.held["a"]
    routes.resume(1.0)
    assert marks(routes.take(1.0)) == ["a2"]


def test_recently_full_queue_gets_one_message_at_a_time() -> None:
    """Of several, it might accept later ones, which would overtake those it nacks."""
    routes = added("a1", "a2", "a3", routes=proven("a0"))
    sent = routes.take(0.0)
    routes.refused(sent[-1].tag, 0.0, multiple=True)
    routes.resume(0.2)

    for now, name in ((1.0, "a1"), (2.0, "a2")):
        (one,) = routes.take(now)
        added(f"a{now}", routes=routes)
        assert routes.take(now) == []
        assert one.mark == name
        routes.confirmed(one.tag, now, multiple=False)
        assert routes.held
    (one,) = routes.take(30.0)
    routes.confirmed(one.tag, 30.0, multiple=False)

    assert (one.mark, routes.held) == ("a3", {})
    assert marks(routes.take(30.0)) == ["a1.0", "a2.0"]


def test_full_queue_warning_clears_once_the_queue_accepts_everything() -> None:
    routes = added("a1")
    (sent,) = routes.take(0.0)
    routes.refused(sent.tag, 0.0, multiple=False)
    routes.resume(0.2)
    (sent,) = routes.take(0.2)
    routes.confirmed(sent.tag, 0.2, multiple=False)

    routes.resume(29.9)
    assert (routes.waiting("a"), len(routes.held)) == (0, 1)
    routes.resume(30.0)

    assert routes.held == {}
    assert marks(added("a2", "a3", routes=routes).take(30.0)) == ["a2"]


def test_route_is_retried_with_backoff() -> None:
    routes, pauses = added("a1"), []
    for _ in range(7):
        (sent,) = routes.take(0.0)
        routes.refused(sent.tag, 0.0, multiple=False)
        pauses.append(routes._routes["a"].retry_at)
        routes.resume(pauses[-1])

    assert pauses == [0.2, 0.4, 0.8, 1.6, 3.2, 5.0, 5.0]


def test_returned_message_is_matched_to_the_first_publish_with_its_id() -> None:
    routes = proven("a0")
    added("a1", "a1", routes=routes)
    sent = routes.take(0.0)

    assert routes.returned("a", "a1")

    assert routes.confirmed(sent[-1].tag, 0.0, multiple=True) == []
    assert routes.waiting("a") == 2


def test_returned_message_that_was_never_sent_is_ignored() -> None:
    routes = proven("a0")

    assert not routes.returned("a", "a0")
    assert not routes.returned("x", "a0")


def test_unconfirmed_messages_are_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "MAX_UNCONFIRMED", 2)
    routes = added("a1", "a2", "a3", routes=proven("a0"))

    first = routes.take(0.0)
    assert marks(first) == ["a1", "a2"]
    routes.confirmed(first[0].tag, 0.0, multiple=False)

    assert marks(routes.take(0.0)) == ["a3"]


def test_publishing_resumes_once_a_quarter_of_the_confirm_window_is_free(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "MAX_UNCONFIRMED", 8)
    names = [f"a{number}" for number in range(1, 12)]
    routes = added(*names, routes=proven("a0"))
    sent = routes.take(0.0)
    assert len(sent) == 8

    routes.confirmed(sent[0].tag, 0.0, multiple=False)
    assert routes.take(0.0) == []
    routes.confirmed(sent[1].tag, 0.0, multiple=False)

    assert marks(routes.take(0.0)) == ["a9", "a10"]


def test_routes_without_messages_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_ROUTES", 3)
    routes = proven("a0")
    added("b1", routes=routes)
    routes.take(0.0)

    added("c1", "d1", routes=routes)

    assert set(routes._routes) == {"b", "c", "d"}


@given(st.data())
def test_every_message_arrives_and_final_deliveries_are_in_order(
    data: Any,
) -> None:
    """Despite any returns and nacks, a consumer ends up with the right order."""
    routes, now = Routes(), 0.0
    arrived: list[str] = []
    delivered: list[Message] = []
    names = [f"{data.draw(st.sampled_from('ab'))}{number}" for number in range(12)]
    added(*names, routes=routes)
    faults = data.draw(st.lists(st.sampled_from(["ok", "back", "full"]), max_size=30))
    while len(delivered) < len(names):
        sent = routes.take(now)
        for one in sent:
            fault = faults.pop() if faults else "ok"
            if fault == "back":
                assert routes.returned(one.route, one.mark)
            if fault == "full":
                delivered += routes.refused(one.tag, now, multiple=False)
                continue
            if fault == "ok":
                arrived.append(one.mark)
            delivered += routes.confirmed(one.tag, now, multiple=False)
        now += 10.0
        routes.resume(now)

    for route in "ab":
        ours = [name for name in names if name[0] == route]
        assert [name for name in marks(delivered) if name[0] == route] == ours
        last = {name: at for at, name in enumerate(arrived)}
        assert sorted(ours, key=last.__getitem__) == ours


def test_messages_wait_until_their_named_exchange_exists() -> None:
    routes = Routes()
    for route in ("x/a", "x/a", "x/b", "own"):
        routes.add([Message(route, "m", b"", None)])

    assert [one.route for one in routes.take(0.0)] == ["own"]
    assert routes.unknown == {"x": ["x/a", "x/b"]}
    routes.missed("x", "does not exist")
    routes.resume(1e9)
    assert routes.take(1e9) == []
    assert routes.held == {"x/a": "does not exist", "x/b": "does not exist"}

    routes.found("x")
    routes.add([Message("x/c", "m", b"", None)])

    assert not routes.held
    assert not routes.unknown
    assert [one.route for one in routes.take(0.0)] == ["x/a", "x/b", "x/c"]


def test_non_mandatory_message_to_missing_exchange_is_dropped() -> None:
    routes = Routes()
    for mark, is_mandatory in (("1", False), ("2", True), ("3", False)):
        routes.add([Message("x/a", mark, b"", None, is_mandatory=is_mandatory)])
    assert routes.take(0.0) == []
    assert routes.drop() == []

    routes.missed("x", "is refused")
    assert routes.drop() == []
    routes.missed("x", "does not exist", is_missing=True)
    assert marks(routes.drop()) == ["1", "3"]

    routes.found("x")
    assert marks(routes.take(0.0)) == ["2"]
    assert not routes.missing


def test_queued_message_does_not_wait_if_its_exchange_is_already_known_to_exist() -> (
    None
):
    """The exchange is found after the message is queued, but before any is sent."""
    routes = Routes()
    for mark in "12":
        routes.add([Message("x/a", mark, b"", None)])
    routes.found("x")

    assert marks(routes.take(0.0)) == ["1"]


def test_message_returned_by_the_default_exchange_reports_a_missing_queue() -> None:
    routes = Routes()
    routes.add([Message("/celery", "m", b"", None)])
    routes.found("")
    routes.take(0.0)

    assert routes.returned("/celery", "m")
    assert routes.held["/celery"].startswith("does not exist")


@pytest.mark.parametrize(
    ("route", "reason"),
    [
        (
            "order.placed",
            "leads to no queue: bind one (`cdc init --queue NAME",
        ),
        (f"shop{SEPARATOR}order.placed", "leads to no queue: bind one to the exchange"),
        (f"{SEPARATOR}celery", "does not exist: its first consumer creates it"),
    ],
)
def test_returned_message_is_held_with_the_reason(route: str, reason: str) -> None:
    routes = Routes()
    routes.add([Message(route, "1", b"", None)])
    routes.take(0.0)
    for exchange in [*routes.unknown]:
        routes.found(exchange)
    routes.take(0.0)

    assert routes.returned(route, "1")

    assert routes.held[route].startswith(reason)


def test_after_a_denial_each_routing_key_waits_for_a_permission_check() -> None:
    routes = added("a1", "b1", "a2", routes=Routes(ask_for_each=True))

    assert routes.take(0.0) == []
    assert routes.unknown == {"a": ["a"], "b": ["b"]}
    routes.found("b")
    assert marks(routes.take(0.0)) == ["b1"]


def test_publisher_is_busy_while_a_full_pipeline_of_messages_is_queued() -> None:
    routes = added(*["a1"] * 2 * module.MAX_UNCONFIRMED, routes=proven("a0"))
    sent = routes.take(0.0)
    assert routes.is_busy

    routes.confirmed(sent[-1].tag, 0.0, multiple=True)
    routes.take(0.0)

    assert not routes.is_busy


def test_messages_waiting_for_their_route_do_not_make_the_publisher_busy() -> None:
    routes = added(*["a1"] * 2 * module.MAX_UNCONFIRMED)
    routes.take(0.0)

    assert not routes.is_busy


def test_unsent_messages_include_the_refused_the_waiting_and_the_queued() -> None:
    routes = added("a1", "a2", "b1")
    refused, confirmed = routes.take(0.0)
    routes.refused(refused.tag, 0.0, multiple=False)
    routes.confirmed(confirmed.tag, 0.0, multiple=False)
    added("b2", routes=routes)

    assert marks(routes.unsent()) == ["a1", "a2", "b2"]
