"""The rows that a release's recovery has withheld are recognized by their reasons."""

import json

import pytest

from cdc.parking import undecided
from cdc.parking.store import ParkingStore
from cdc.settings.loading import validated
from cdc.wiring import sink_of
from tests.integration.setup.recordings import FOLDER
from tests.released.withheld_rows import SETTINGS

RECORDINGS = sorted(FOLDER.glob("*/withheld_rows.json"))


@pytest.mark.parametrize("recording", RECORDINGS, ids=lambda one: one.parent.name)
async def test_each_reason_keeps_its_meaning(recording, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in json.loads(recording.read_bytes()).items():
        (tmp_path / name).write_text(text, "utf-8")

    async with ParkingStore(sink_of(validated(SETTINGS)), "withholding") as store:
        log = store.log

    assert (log.undecided, log.policy_unknown) == (1, 2)
    for entry in log.skipped.values():
        assert entry.reason == getattr(undecided, entry.event_id)
