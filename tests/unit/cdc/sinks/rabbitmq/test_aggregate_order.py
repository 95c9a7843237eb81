"""One aggregate's events keep their order across routing keys."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cdc.sinks.rabbitmq.kind import naming_of
from cdc.sinks.rabbitmq.routes import Routes
from cdc.sinks.rabbitmq.scope import OrderScopes
from cdc.sinks.rabbitmq.settings import RabbitmqSettings
from cdc.sinks.rabbitmq.waiting import Message

NAMES = st.lists(
    st.tuples(st.sampled_from("abcd"), st.sampled_from("XYZ-")), max_size=25
).map(lambda pairs: [f"{route}{key}{at}" for at, (route, key) in enumerate(pairs)])


class Broker:
    """Routes messages whose names are route, key and number; "-" means no key."""

    def __init__(self, unbound=""):
        self.routes, self.now = Routes(), 0.0
        self.unbound, self.nacks = unbound, []
        self.arrived, self.delivered, self.unanswered = [], [], []

    def publish(self, *names):
        for name in names:
            aggregate = None if name[1] == "-" else ("", name[1].encode())
            self.routes.add([Message(name[0], name, b"", None, aggregate)])
        sent = self.routes.take(self.now)
        for message in sent:
            outcome = "nack" if self.nacks and self.nacks.pop() else "ack"
            if message.route in self.unbound:
                outcome = "return"
            if outcome == "ack":
                self.arrived.append(message.mark)
            self.unanswered.append((message, outcome))
        return [message.mark for message in sent]

    def answer(self, index=0):
        message, outcome = self.unanswered.pop(index)
        if outcome == "return":
            assert self.routes.returned(message.route, message.mark)
        settle = self.routes.refused if outcome == "nack" else self.routes.confirmed
        found = settle(message.tag, self.now, multiple=False)
        self.delivered += [one.mark for one in found]
        self.publish()

    def settle(self, choose=lambda _count: 0, after_s=0.0):
        self.now += after_s
        self.routes.resume(self.now)
        self.publish()
        while self.unanswered:
            self.answer(choose(len(self.unanswered)))


def by(names, letters):
    return {letter: [name for name in names if letter in name] for letter in letters}


@given(NAMES, st.randoms())
def test_without_faults_both_aggregates_and_routes_are_in_order(names, random):
    broker = Broker()
    for name in names:
        broker.publish(name)
        if random.random() < 0.3:
            broker.answer(random.randrange(len(broker.unanswered)))
        broker.now += random.random()
        broker.routes.resume(broker.now)
    broker.settle(random.randrange)

    assert by(broker.arrived, "abcdXYZ") == by(names, "abcdXYZ")
    assert sorted(broker.delivered) == sorted(names)


@given(NAMES, st.randoms())
def test_unroutable_event_blocks_exactly_its_own_aggregate(names, random):
    broker = Broker(unbound="ab")
    for name in names:
        broker.publish(name)
        if broker.unanswered and random.random() < 0.3:
            broker.answer()

    for broker.unbound in ("ab", "b", ""):
        broker.settle(random.randrange, after_s=10.0)
        blocked, expected = set(), []
        for name in names:
            if name[0] in broker.unbound or name[1] in blocked:
                blocked |= {name[1]} - {"-"}
            else:
                expected.append(name)
        assert sorted(broker.delivered) == sorted(expected)
        assert by(broker.arrived, "XYZ") == by(expected, "XYZ")


@given(NAMES, st.lists(st.booleans(), max_size=40), st.booleans(), st.randoms())
def test_nacks_lose_no_events_and_final_deliveries_are_in_order(
    names, nacks, is_one_queue, random
):
    broker = Broker()
    broker.publish("a-", "b-")
    broker.settle()
    broker.nacks = list(nacks)
    broker.publish(*names)
    for _ in range(len(nacks) + 1):
        broker.settle((lambda _: 0) if is_one_queue else random.randrange, after_s=6.0)

    assert sorted(broker.delivered[2:]) == sorted(names)
    assert set(broker.arrived[2:]) == set(names)
    if is_one_queue:
        last_copies = [*dict.fromkeys(reversed(broker.arrived))][::-1]
        assert by(last_copies, "XYZ") == by(names, "XYZ")


def test_confirmed_routes_are_pipelined_within_one_aggregate():
    broker = Broker()
    broker.publish("aX0", "bX1")
    broker.settle()

    assert broker.publish("aX2", "bX3", "aX4") == ["aX2", "bX3", "aX4"]


def test_binding_removed_from_an_idle_route_reorders_nothing():
    broker = Broker()
    broker.publish("aX0", "bX1")
    broker.settle()
    broker.publish("bZ")  # the relay itself stays busy
    broker.settle(after_s=2.0)
    broker.unbound = "a"

    broker.publish("aX2", "bX3", "bY4")
    broker.settle()

    assert broker.arrived == ["aX0", "bX1", "bZ", "bY4"]


def test_rarely_used_route_does_not_stall_the_pipeline_during_catch_up():
    broker = Broker()
    broker.publish("aX", "bX")
    broker.settle()
    broker.publish(*(f"bY{number}" for number in range(1000)))
    broker.routes.resume(5.0)

    assert broker.publish("aX1", "bX2") == ["aX1", "bX2"]


def test_new_route_to_a_missing_exchange_is_held_at_once():
    routes = Routes()
    routes.add([Message("x/a", "1", b"", None, is_mandatory=False)])
    routes.missed("x", "is missing", is_missing=True)
    routes.add([Message("x/b", "2", b"", None)])

    assert routes.take(0.0) == []
    assert routes.held["x/b"] == "is missing"
    assert [one.mark for one in routes.drop()] == ["1"]


def scope(routing_key, exchange="outbox", **row):
    template = naming_of(
        RabbitmqSettings(exchange=exchange, routing_key=routing_key)
    ).topic
    headers = [("id", b"1"), ("type", row["type"].encode())]
    return OrderScopes(template).of(template.text.format(**row), headers)


TEXT = st.text("a.", max_size=4)
PIECES = st.sampled_from(["{aggregatetype}", "{type}", "{status}", ".", "a."])


@given(
    st.lists(PIECES, min_size=1, max_size=6),
    TEXT,
    st.lists(st.tuples(TEXT, TEXT), min_size=2),
)
def test_events_of_one_aggregate_share_an_ordering_scope_under_any_template(
    pieces, aggregate_type, events
):
    scopes = {
        scope("".join(pieces), aggregatetype=aggregate_type, type=kind, status=status)
        for kind, status in events
    }

    assert len(scopes) == 1


@pytest.mark.parametrize(
    ("routing_key", "first", "second"),
    [
        ("{aggregatetype}.{type}", "shop.order", "shop.customer"),
        ("{aggregatetype}", "order", "customer"),
        ("v1.{type}:{aggregatetype}", "order", "customer"),
        ("{aggregatetype}.{status}.{type}", "order", "customer"),
    ],
)
def test_different_aggregate_types_are_ordered_independently(
    routing_key, first, second
):
    row = {"type": "was.created", "status": "new"}

    assert scope(routing_key, aggregatetype=first, **row) != scope(
        routing_key, aggregatetype=second, **row
    )


def test_exchange_is_part_of_the_ordering_scope_unless_named_by_the_event_type():
    rows = [{"tenant": name, "type": name} for name in "ab"]

    assert len({scope("{type}", "shop.{tenant}", **row) for row in rows}) == 2
    assert len({scope("k", "shop.{type}", **row) for row in rows}) == 1


def test_topic_that_does_not_match_the_template_is_ordered_on_its_own():
    scopes = OrderScopes(naming_of(RabbitmqSettings()).topic)

    assert scopes.of("orders", [("id", b"1"), ("type", b"paid")]) == "orders"
