"""After an upgrade, a release's delivery note still spares the same duplicates."""

import json
from pathlib import Path

import pytest

from cdc.position import parse
from cdc.relay.acknowledgements import delivered_before
from cdc.settings.loading import validated
from cdc.sources.slot.verification.state import history_of
from cdc.wiring import relay_of
from tests.released.carried_over import KEYS

RECORDINGS = sorted(Path(__file__).parents[3].glob("released/*/delivery_note.json"))


class RecordedServer:
    def __init__(self, position):
        self.system_id, self.timeline = position["system_id"], position["timeline"]
        self.started_us = position["server_started_us"]


@pytest.fixture(params=RECORDINGS, ids=lambda path: path.parent.name)
def recording(request):
    return json.loads(request.param.read_bytes())


def test_position_with_a_note_keeps_every_field(recording):
    old = recording["position"]

    new = json.loads(parse(json.dumps(old).encode()).document())

    assert {name: new.get(name) for name in old} == old


def test_note_covers_exactly_what_the_receiver_had_accepted(recording):
    position = parse(json.dumps(recording["position"]).encode())
    config = relay_of(validated(recording["settings"]))
    history = history_of(RecordedServer(recording["position"]), config.source.tables)

    delivered = delivered_before(position, config, history)

    requested = recording["requested"]
    assert {at: delivered.covers(at) for at in requested} == requested
    # The events behind the one that waits were never requested.
    events = sorted(delivered.waiting | requested.keys())
    assert [delivered.covers(at) for at in events] == [
        key == "flows" for keys in KEYS for key in keys
    ]
