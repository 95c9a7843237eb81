"""The oracle finds planted faults, and its exemptions are narrow and documented."""

import json
import re

import pytest

from docs.lists import ROOT
from tests.system.oracle import Event, Exemption, History, Record, anomalies
from tests.system.scenario import Scenario, shrink


def record(number, run=None, key="k"):
    headers = {"id": str(number)} | ({"cdc.replay": run} if run else {})
    return Record("orders", key, json.dumps({"n": number}), headers)


def violations(records, settings="", rows=(1, 2), **facts):
    committed = {n: Event(n, "orders", "k", {"n": n}, id=str(n)) for n in (1, 2)}
    chosen = Scenario.parse(f"sink=kafka {settings}").settings
    records = [record(one) if isinstance(one, int) else one for one in records]
    found = anomalies(History(chosen, committed, **facts), records, rows, is_final=True)
    return [(one.kind, one.number) for one in found if not one.exemption]


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ([1, 2], []),
        ([2], [("lost", 1)]),
        ([1, 2, 3], [("invented", 3)]),
        ([1, 2, 2], [("duplicated", 2)]),
        ([1, 2, record(1, "resnapshot")], [("duplicated", 1)]),
        ([2, 1], [("reordered", 1)]),
        ([record(2, "resnapshot"), record(1, "resnapshot")], [("reordered", 1)]),
        ([1, record(2, key="other")], [("different", 2)]),
    ],
)
def test_planted_fault_is_found(records, expected):
    assert violations(records) == expected


def test_row_may_be_deleted_only_if_old_and_published_or_discarded():
    assert ("deleted unpublished", 1) in violations([2], rows=[])
    assert violations([2], rows=[], discarded={1}) == []
    assert violations([1, 2], "retention=1h", rows=[2]) == [("deleted too young", 1)]


def test_transaction_across_a_gap_may_be_recovered_and_streamed_once_each():
    recovered, duplicated = record(1, "first"), [("duplicated", 1)]

    assert violations([recovered, 1, 2], across_change={1}) == []
    assert violations([recovered, 1, 2]) == duplicated
    assert violations([1, 1, 2], across_change={1}) == duplicated
    assert violations([recovered, 1, 1, 2], across_change={1}) == duplicated


def test_duplicate_needs_both_an_at_least_once_sink_and_an_interruption():
    assert violations([1, 1, 2], "sink=rabbitmq", interrupted={1}) == []
    assert violations([1, 1, 2], "sink=rabbitmq") == [("duplicated", 1)]
    assert violations([1, 1, 2], interrupted={1}) == [("duplicated", 1)]


def test_one_duplicate_is_allowed_after_a_lost_http_response():
    unanswered = record(1)._replace(is_acknowledged=False)

    assert violations([unanswered, 1, 2], "sink=http") == []
    assert violations([unanswered, 1, 1, 2], "sink=http") == [("duplicated", 1)]


def test_one_resend_is_allowed_if_the_broker_lost_an_unconfirmed_record():
    """Unconfirmed means that the stored position may not have passed it yet."""
    erased = record(1)._replace(is_erased=True)

    assert violations([erased, 1, 2], unreadable={1}) == []
    assert violations([erased, 1, 2]) == [("duplicated", 1)]
    assert violations([erased, 1, 1, 2], unreadable={1}) == [("duplicated", 1)]


def test_redis_may_repeat_an_event_only_if_positions_were_renumbered():
    twice, duplicated = [1, 1, 2], [("duplicated", 1)]

    assert violations(twice, "sink=redis", interrupted={1}) == duplicated
    assert violations(twice, "sink=redis", renumbered={1}) == []
    assert (
        violations(twice, "sink=redis", renumbered={1}, checkpointed={1: 1})
        == duplicated
    )


def test_interruption_allows_no_duplicate_once_the_position_has_passed_the_event():
    restarted = {"settings": "sink=jsonl", "interrupted": {1, 2}}

    assert violations([1, 2, 2], checkpointed={1: 1}, **restarted) == []
    assert violations([1, 1, 2], checkpointed={1: 2}, **restarted) == []
    assert violations([1, 2, 1], checkpointed={1: 1}, **restarted) == [
        ("duplicated", 1)
    ]


def test_recovery_may_repeat_an_event_only_in_a_sink_that_it_cannot_read():
    records = [1, 2, record(2, "resnapshot")]

    assert violations(records, "sink=rabbitmq", interrupted={2}) == []
    assert violations(records, "sink=jsonl", interrupted={2}) == [("duplicated", 2)]


@pytest.mark.parametrize(
    ("runs", "unmatchable", "is_exempt"),
    [
        ([None, "first"], set(), False),
        ([None, "first"], {2}, True),
        (["first", "second"], set(), True),
        (["first", "first"], {2}, False),
        (["first", None], {2}, False),
    ],
)
def test_numeric_id_allows_a_duplicate_only_if_recovery_cannot_match_the_record(
    runs, unmatchable, is_exempt
):
    records = [1, *(record(2, run) for run in runs)]

    found = violations(records, "ids=serial", unmatchable=unmatchable)

    assert found == ([] if is_exempt else [("duplicated", 2)])


@pytest.mark.parametrize("has_sequence", [False, True])
@pytest.mark.parametrize("opened_with", [None, 1])
def test_recovered_row_may_arrive_too_early_only_if_its_table_has_no_seq_column(
    has_sequence, opened_with
):
    """A row that recovery read from the table arrives before an older, streamed event.

    Without the ``seq`` column, recovery cannot know the commit order. The row's
    transaction must also have stayed open while others committed.
    """
    facts = {"has_sequence": has_sequence, "opened_with": opened_with}
    events = {n: Event(n, "orders", "k", {"n": n}, id=str(n), **facts) for n in (2, 3)}
    history = History(Scenario.parse("sink=kafka").settings, events)

    (found,) = anomalies(history, [record(3, "run"), record(2)], events, is_final=True)

    assert bool(found.exemption) == (not has_sequence and opened_with == 1)


@pytest.mark.parametrize(
    ("opened_with", "compacted", "is_exempt"),
    [(1, set(), True), (None, set(), False), (1, {"orders"}, False)],
)
def test_restarted_seq_excuses_only_overlapping_transactions_of_an_uncompacted_key(
    opened_with, compacted, is_exempt
):
    events = {n: Event(n, "orders", "k", {"n": n}, id=str(n)) for n in (2, 3)}
    events[3].opened_with = opened_with
    settings = Scenario.parse("sink=kafka").settings
    history = History(
        settings, events, compacted_topics=compacted, has_restarted_seq=True
    )

    found = anomalies(
        history, [record(3, "run"), record(2, "run")], events, is_final=True
    )

    assert {bool(one.exemption) for one in found} == {is_exempt}


def test_event_of_a_replaced_table_may_be_overtaken_only_by_a_later_tables_event():
    assert violations([2, 1], replaced_tables=[({1}, {1})]) == []
    for rows in ({1, 2}, {1}):
        found = violations([2, 1], replaced_tables=[(rows, {1, 2})])
        assert found == [("reordered", 1)]


def test_event_lost_in_a_failover_has_to_be_reported():
    assert violations([1, 2, 3], lost_in_failover={3}) == [("invented", 3)]
    assert violations([1, 2, 3], lost_in_failover={3}, reported_lost={3}) == []


def test_compaction_has_to_leave_the_newest_value():
    assert violations([2], compacted_topics={"orders"}) == []
    assert violations([1], compacted_topics={"orders"}) == [("lost", 2)]
    assert ("stale", 1) in violations([1, 2, 1], compacted_topics={"orders"})


def test_stale_value_is_a_violation_if_one_recovery_misorders_its_own_events():
    late = {"compacted_topics": {"orders"}, "late_recoveries": {"run"}}

    assert ("stale", 1) in violations([record(2, "run"), record(1, "run")], **late)


@pytest.mark.parametrize(
    "late", [{"late_recoveries": {"run"}}, {"in_skipped_gap": {1}}]
)
@pytest.mark.parametrize("newer", [record(2), record(2, "resnapshot")])
def test_late_recovery_excuses_the_order_but_no_stale_value(late, newer):
    records = [newer, record(1, "run")]

    assert violations(records, **late) == []
    assert ("stale", 1) in violations(records, compacted_topics={"orders"}, **late)


def test_outdated_unproven_row_is_a_violation_even_if_a_newer_value_follows():
    late = {"compacted_topics": {"orders"}, "late_recoveries": {"run"}}

    assert ("reordered", 1) in violations([2, record(1, "run"), 3], **late)


@pytest.mark.parametrize(
    ("rewritten", "expected"), [(set(), None), ({1}, Exemption.STALE_VALUE)]
)
def test_stale_value_without_txid_is_excused_only_if_its_row_was_rewritten(
    rewritten, expected
):
    events = {
        n: Event(n, "orders", "k", {"n": n}, id=str(n), has_sequence=False)
        for n in (1, 2)
    }
    history = History(
        Scenario.parse("sink=kafka").settings,
        events,
        compacted_topics={"orders"},
        late_recoveries={"run"},
        unmatchable=rewritten,
    )

    found = anomalies(history, [record(2), record(1, "run")], events, is_final=True)

    assert [one.exemption for one in found if one.kind == "stale"] == [expected]


def test_event_lost_in_a_failover_still_explains_compaction_of_earlier_events():
    lost = {"lost_in_failover": {3}, "reported_lost": {3}, "rows": []}
    state = {"compacted_topics": {"orders"}, **lost}

    assert violations([3], **state) == []
    assert ("deleted unpublished", 2) in violations([1, record(3, key="x")], **state)
    assert ("deleted unpublished", 2) in violations([1, 3], **lost)


def test_nats_keeps_one_order_across_keys():
    events = {n: Event(n, "orders", f"k{n}", {"n": n}, id=str(n)) for n in (1, 2)}

    def found(sink, numbers):
        records = [record(n, key=f"k{n}") for n in numbers]
        for one in records:
            one.headers["cdc.position"] = one.headers["id"]
        history = History(Scenario.parse(f"sink={sink}").settings, events)
        return anomalies(history, records, {1, 2}, is_final=True)

    assert found("nats", [2, 1]) == [("reordered across keys", 1, None)]
    assert found("nats", [1, 2]) == found("kafka", [2, 1]) == []


def test_every_exemption_of_the_oracle_is_documented():
    """An exemption is a case in which the oracle tolerates a broken guarantee."""
    pages = "guarantees", "kafka", "rabbitmq", "redis", "polling", "limits"
    text = "".join((ROOT / f"docs/{page}.md").read_text("utf-8") for page in pages)

    rows = re.findall(r"^\| \*\*(.+?)\*\* \|", text, re.MULTILINE)
    items = re.findall(r"^- \*\*(.+?):\*\* ", text, re.MULTILINE)

    assert set(Exemption) <= {*rows, *items}


def test_printed_scenario_can_be_replayed():
    assert Scenario.parse(str(Scenario.draw(7))) == Scenario.draw(7)


async def test_shrinking_keeps_only_what_the_failure_needs():
    async def first_failing(candidates):
        needed = {"sink=kafka", "kill:2", "prune:4"}
        return next((one for one in candidates if needed <= {*str(one).split()}), None)

    large = Scenario.parse(
        "sink=kafka ids=serial idle:1 kill:2 freeze:3 prune:4 idle:5"
    )

    smallest = await shrink(large, first_failing)

    assert smallest == Scenario.parse("sink=kafka kill:2 prune:4")
