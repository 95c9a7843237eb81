"""Which rows ``--type`` and ``--topic`` select, and when one is misspelt."""

import pytest

from cdc.audit.consumer.scope import Scope
from cdc.outbox.routes import Route

PLACED, VIEWED = Route("OrderPlaced", "orders"), Route("OrderViewed", "views")


def misspelt(scope):
    return {str(name): name.is_misspelt for name in scope.unmatched()}


def test_topic_is_unread_until_any_of_its_events_is_recorded():
    scope = Scope(["OrderShipped"], [])

    scope.select(VIEWED, is_recorded=False)
    assert scope.unread({"views"}) == []
    scope.select(PLACED, is_recorded=True)

    assert scope.unread({"orders", "views"}) == ["views"]


@pytest.mark.parametrize(
    ("types", "topics", "selected"),
    [
        ([], [], [True, True]),
        (["OrderPlaced"], [], [True, False]),
        ([], ["views"], [False, True]),
        (["OrderPlaced"], ["views"], [False, False]),
    ],
)
def test_unrecorded_row_must_match_both_options(types, topics, selected):
    scope = Scope(types, topics)

    found = [scope.select(route, is_recorded=False) for route in (PLACED, VIEWED)]

    assert found == selected
    assert not scope.has_ids


@pytest.mark.parametrize(
    ("topics", "unaudited"),
    [([], []), (["views"], [PLACED]), (["refunds"], [PLACED, VIEWED])],
)
def test_recorded_row_needs_only_its_topic(topics, unaudited):
    scope = Scope(["OrderPlaced"], topics)

    left = [one for one in (PLACED, VIEWED) if not scope.select(one, is_recorded=True)]

    assert left == scope.unaudited() == unaudited
    assert scope.has_ids == (topics != ["refunds"])
    assert "--topic views" not in misspelt(scope)


def test_name_without_rows_is_rare_until_the_consumer_records_other_events():
    scope = Scope(["OrderPlaced", "Refunded"], [])
    scope.select(VIEWED, is_recorded=False)
    assert scope.unread({"views"}) == []
    scope.select(PLACED, is_recorded=True)
    assert misspelt(scope) == {"--type Refunded": False}

    scope.select(Route("", "refunds"), is_recorded=True)

    assert misspelt(scope) == {"--type Refunded": True}
    assert [*map(str, scope.others())] == ["no type in refunds", "OrderViewed in views"]


@pytest.mark.parametrize(
    ("name", "is_typo"),
    [
        ("orderplaced", True),
        ("OrderPlcaed", True),
        ("OrderPlace", True),
        ("OrderPlacedd", True),
        ("OrderPlased", True),
        ("OrderPaid", False),
        ("OrderPlacedV2", False),
    ],
)
def test_typo_is_noticed_even_if_the_consumer_has_missed_everything(name, is_typo):
    scope = Scope([name], [])

    scope.select(PLACED, is_recorded=False)

    assert misspelt(scope) == {f"--type {name}": is_typo}
