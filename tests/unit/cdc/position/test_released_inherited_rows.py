"""Rows that a release has inherited stay unproven, until an operator accepts them."""

import json
from pathlib import Path

import pytest

from cdc.position import parse
from cdc.position.rows_before_takeover import has_inherited_rows, taken_over

RECORDINGS = sorted(Path(__file__).parents[3].glob("released/*/inherited_rows.json"))


@pytest.fixture(params=RECORDINGS, ids=lambda path: path.parent.name)
def recordings(request):
    return json.loads(request.param.read_bytes())


@pytest.fixture(params=["slot", "polling"])
def recording(request, recordings):
    return recordings[request.param]


def test_position_with_inherited_rows_keeps_every_field(recording):
    old = recording["position"]

    new = json.loads(parse(json.dumps(old).encode()).document())

    assert {name: new.get(name) for name in old} == old


def test_inherited_rows_are_a_gap_that_a_takeover_still_removes(recording):
    position = parse(json.dumps(recording["position"]).encode())
    ((gap,),) = [table.gaps for table in position.coverage.covered]

    accepted = taken_over(position)

    assert gap.first <= recording["inherited_txid"] < gap.end
    assert has_inherited_rows(position)
    assert [table.gaps for table in accepted.coverage.covered] == [()]
    assert not has_inherited_rows(accepted)
