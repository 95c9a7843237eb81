"""A position round-trips through JSON, and malformed records are rejected."""

import json
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cdc.position import (
    Coverage,
    Covered,
    FailedTransaction,
    Gap,
    Identity,
    LastTransaction,
    Latest,
    Outage,
    Overlap,
    PastResnapshot,
    Position,
    TransactionSample,
    Unfinished,
    parse,
)
from cdc.position.record import TIMELINE_STEP, PollId
from tests.unit.cdc.position.positions import PARTS, position, positions
from walferry_base.lsn import Lsn

FULL = position(
    last_transaction=LastTransaction(Lsn(990), 740, 1_700_000_000_000_000, "id-1"),
    horizon=739,
    covered=(
        Covered(
            16400, 700, (Gap(0, 690, Latest("created_at", "2026-12-01")), Gap(720, 731))
        ),
    ),
    samples=(TransactionSample(739, 745, Lsn(900), 1_700_000_000_000),),
    unfinished=Unfinished(run_id="r", bounds={"since": "t"}, began_at_ms=7),
    overlap=Overlap("739:745:740,741", Lsn(1200)),
    on_copy=Unfinished(run_id="c", bounds={"stored": ""}, began_at_ms=8),
    doubt="another volume",
    recovered=("dropped:",),
    server_started_us=1_700_000_000_000_000,
    failed=FailedTransaction(Lsn(1300), is_decodable=True),
    skipped=(Lsn(1250),),
    outage=Outage(Lsn(16), Lsn(32), 0, 60_000),
)
OLDEST = (
    "version",
    "name",
    "term",
    "epoch",
    "system_id",
    "timeline",
    "database",
    "slot",
    "plugin",
    "end_lsn",
)
"""The members that every stored position has."""

json_values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text(max_size=6)
    | st.just("0/1A"),
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(st.text(max_size=6), inner, max_size=3)
    ),
    max_leaves=8,
)


def document_of(subject: Position) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(subject.document())
    return found


def parsed(members: object) -> Position:
    return parse(json.dumps(members).encode())


@given(subject=positions)
def test_every_position_round_trips(subject: Position) -> None:
    assert parse(subject.document()) == subject


def test_position_with_every_field_round_trips() -> None:
    assert parse(FULL.document()) == FULL


def test_position_with_24_samples_stays_under_4_kb() -> None:
    samples = tuple(
        TransactionSample(1 << 40, 1 << 40, Lsn((1 << 63) + n), 1 << 41)
        for n in range(24)
    )

    assert len(position(samples=samples).document()) < 4096


def test_missing_optional_members_default_to_unknown() -> None:
    members = document_of(FULL)

    found = parsed({name: members[name] for name in OLDEST})

    assert found == position(fingerprint={})


def test_earliest_format_is_read_completely() -> None:
    """A record as first written, which proves nothing about its tables."""
    stored = (
        b'{"version":1,"name":"shop","term":4,"epoch":1,"system_id":"73","timeline":2,'
        b'"database":"shop","slot":"walferry","plugin":"pgoutput","end_lsn":"0/16B3748",'
        b'"anchor":["0/16B3700",740,1700000000000000,"id-1"],"horizon":739,"samples":'
        b'[[739,745,"0/16B3000",1700000000000]],"fingerprint":{"publication walferry":'
        b'"16400:740","table public.outbox":"16402:741"},"stored_at_ms":1700000000001,'
        b'"unfinished":{"run_id":"r","bounds":{"since":"t"},"began_at_ms":7},"overlap":'
        b'["10:20:11","0/5"],"given_up":"0/3","doubt":"d","recovered":["lost:"]}'
    )

    assert parse(stored) == Position(
        name="shop",
        term=4,
        epoch=1,
        end_lsn=Lsn(0x16B3748),
        last_transaction=LastTransaction(
            Lsn(0x16B3700), 740, 1_700_000_000_000_000, "id-1"
        ),
        stored_at_ms=1_700_000_000_001,
        identity=Identity(
            system_id="73",
            timeline=2,
            database="shop",
            slot="walferry",
            plugin="pgoutput",
            fingerprint=PARTS,
        ),
        coverage=Coverage(
            horizon=739,
            samples=(TransactionSample(739, 745, Lsn(0x16B3000), 1_700_000_000_000),),
            covered=(),
        ),
    ).with_recovery(
        unfinished=Unfinished(run_id="r", bounds={"since": "t"}, began_at_ms=7),
        overlap=Overlap("10:20:11", Lsn(5)),
        given_up=Lsn(3),
        doubt="d",
        recovered=("lost:",),
    )


def test_unknown_members_are_ignored() -> None:
    assert parsed(document_of(FULL) | {"of_tomorrow": [1]}) == FULL


@pytest.mark.parametrize("version", [0, 2, "1", None, [1]])
def test_a_record_of_another_version_is_refused(version: object) -> None:
    with pytest.raises(ValueError, match=f"version .* is not {1}"):
        parsed(document_of(FULL) | {"version": version})


@pytest.mark.parametrize("member", OLDEST)
def test_record_without_a_required_member_is_refused(member: str) -> None:
    members = document_of(FULL)
    del members[member]

    with pytest.raises(ValueError, match=member):
        parsed(members)


@given(data=st.data())
def test_truncated_record_is_refused(data: st.DataObject) -> None:
    whole = FULL.document()
    length = data.draw(st.integers(0, len(whole) - 1))

    with pytest.raises(ValueError):  # noqa: PT011 - the text is json's own
        parse(whole[:length])


@given(junk=st.binary(max_size=40) | json_values.map(lambda v: json.dumps(v).encode()))
@example(b"[" * 100_000)
@example(b"\xff\xfe")
@example(b"null")
def test_garbage_raises_only_value_error(junk: bytes) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 - any text will do
        parse(junk)


WRONG: dict[str, dict[str, Any]] = {
    "a number for a name": {"name": 5},
    "a text for a number": {"term": "3"},
    "a fraction": {"epoch": 1.5},
    "a truth value for a number": {"timeline": True},
    "a number for a cluster": {"system_id": 73},
    "null for a database": {"database": None},
    "a number for an LSN": {"end_lsn": 1000},
    "an LSN that is none": {"end_lsn": "0/XYZ"},
    "an anchor that is cut off": {"anchor": ["0/3DE"]},
    "an anchor with members": {"anchor": {"end_lsn": "0/3DE"}},
    "an empty text for no anchor": {"anchor": ""},
    "infinity in an anchor": {"anchor": ["0/3DE", float("inf"), 0, ""]},
    "a text for a horizon": {"horizon": "739"},
    "a table without gaps": {"covered": [[16400, 700]]},
    "gaps that are cut off": {"covered": [[16400, 700, [[0]]]]},
    "a text for a table": {"covered": [["public.outbox", 700, []]]},
    "samples that are none": {"samples": [[1, 2]]},
    "null for no samples": {"samples": None},
    "a sample of texts": {"samples": [["1", "2", "0/1", "4"]]},
    "pairs for a fingerprint": {"fingerprint": [["a", "b"]]},
    "a number in a fingerprint": {"fingerprint": {"a": 1}},
    "a number for a truth value": {"failed": ["0/4B0", 1]},
    "a time that is no number": {"stored_at_ms": "now"},
    "an empty list for nothing unfinished": {"unfinished": []},
    "nothing in what is unfinished": {"unfinished": {}},
    "bounds that are none": {
        "unfinished": {"run_id": "r", "bounds": "all", "began_at_ms": 1}
    },
    "a snapshot that is none": {"overlap": ["739", "0/4B0"]},
    "a snapshot with a comma too many": {"overlap": ["739:745:740,", "0/4B0"]},
    "a number for a snapshot": {"overlap": [739, "0/4B0"]},
    "a doubt that is no text": {"doubt": False},
    "causes that are no texts": {"recovered": [1]},
}


@pytest.mark.parametrize("wrong", WRONG)
def test_json_field_of_the_wrong_type_is_refused(wrong: str) -> None:
    """A wrong position is worse than none: nothing is converted or guessed."""
    members = document_of(FULL) | WRONG[wrong]

    with pytest.raises(ValueError):  # noqa: PT011 - each has a text of its own
        parsed(members)


@given(data=st.data(), value=json_values)
def test_any_field_value_is_parsed_exactly_or_rejected(
    data: st.DataObject, value: object
) -> None:
    member = data.draw(st.sampled_from(sorted(document_of(FULL))))
    document = json.dumps(document_of(FULL) | {member: value}).encode()

    try:
        found = parse(document)
    except ValueError:
        return

    again = document_of(found)[member]
    assert again == value or (member, value) == ("end_lsn", again.lower())


@given(
    xmax=st.integers(1 << 32, 1 << 40),
    since_xmin=st.integers(0, 1 << 20),
    data=st.data(),
)
def test_resnapshot_overlap_contains_exactly_the_xids_visible_in_its_snapshot(
    xmax: int, since_xmin: int, data: st.DataObject
) -> None:
    """Using the 32-bit xids of the stream."""
    xmin = xmax - since_xmin
    running = (
        data.draw(st.sets(st.integers(xmin, xmax - 1), max_size=5))
        if since_xmin
        else set()
    )
    full = data.draw(
        st.integers(xmin - 100, xmax + 100) | st.sampled_from(sorted(running) or [xmax])
    )
    overlap = Overlap(f"{xmin}:{xmax}:{','.join(map(str, sorted(running)))}", Lsn(9))

    is_shown = full < xmax and full not in running

    assert overlap.shows(full & ((1 << 32) - 1)) is is_shown


def test_outage_message_gives_its_lsns_and_times() -> None:
    outage = Outage(Lsn(16), Lsn(32), 0, 60_000)
    for fact in ("0/10", "0/20", "1970-01-01 00:00:00 UTC", "1970-01-01 00:01:00 UTC"):
        assert fact in outage.text
    assert outage.remedy.endswith(": cdc recover --accept-losses")
    assert "None" not in outage._replace(since_lsn=None).text


def test_error_names_the_version_of_a_position_from_a_newer_release():
    document = position().document().replace(b'"version":1', b'"version":99')

    with pytest.raises(ValueError, match="99 was written by a newer walferry"):
        parse(document)


def test_xids_of_earlier_epochs_stay_valid_only_across_a_source_switch() -> None:
    past = (PastResnapshot("run", 1, 700),)
    switched = position(8, epoch=2, switch_epochs=(1, 2), resnapshots=past)

    assert parse(switched.document()) == switched
    assert switched.own_epochs == (1, 2)
    assert position(8, epoch=3, switch_epochs=(1, 2)).own_epochs == (3,)


def test_polling_history_starts_at_the_last_failover() -> None:
    """A failover keeps the epoch, but makes the event numbers jump."""
    switched = position(8, epoch=2, switch_epochs=(1, 2))
    polled = switched.with_polling(poll=PollId(7, 0))
    promoted = switched.with_polling(poll=PollId(3 * TIMELINE_STEP + 7, 0))

    assert switched.history_start == polled.history_start == (1, 0)
    assert promoted.history_start == (2, 3 * TIMELINE_STEP)


def test_history_start_survives_a_source_switch_but_not_any_other_new_epoch() -> None:
    polled = position(8, epoch=1).with_polling(poll=PollId(3 * TIMELINE_STEP + 7, 0))
    kept = {"switch_epochs": (1, 2), "history_at_switch": polled.history_start}
    switched = position(8, epoch=2, **kept)

    assert parse(switched.document()).history_start == (1, 3 * TIMELINE_STEP)
    assert position(8, epoch=3, **kept).history_start == (3, 0)


def test_resnapshot_resumed_with_other_bounds_stays_marked_on_later_attempts():
    """Bounds such as ``--all`` select the rows; the mark is ``had_other_bounds``."""
    first = Unfinished(run_id="run", bounds={"all": ""}, began_at_ms=1)
    second = parse(
        position(8, unfinished=first.resumed({})).document()
    ).recovery.unfinished

    assert not first.resumed({"all": ""}).had_other_bounds
    assert second.resumed({}).had_other_bounds


def test_updating_one_field_keeps_all_other_stored_fields():
    before = position().with_polling(poll=PollId(2, 1_000_000))

    after = before.with_polling(numbering=3)

    old, new = (json.loads(one.document()) for one in (before, after))
    assert new == old | {"recounts": 3}
    assert old != new


def test_position_is_copied_only_if_a_field_changes() -> None:
    assert FULL.with_fields(term=FULL.term) is FULL
    assert FULL.with_fields(term=FULL.term + 1).term == FULL.term + 1
