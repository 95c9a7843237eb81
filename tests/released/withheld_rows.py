"""Records the reasons with which a release's recovery lists the rows that it withholds.

The rows are recognized by these sentences. Each row's id is the name of its reason.
"""

import os
import tempfile
from contextlib import chdir

from tests.released.capture import files, python, write_json

SETTINGS = {
    "CDC_NAME": "withholding",
    "CDC_POSTGRES__DSN": "host=/nonexistent",
    "CDC_SINK": "jsonl",
    "CDC_JSONL__PATH": "events.jsonl",
}
STORE = """
import asyncio
from cdc.parking import undecided
from cdc.parking.entry import Entry, Outcome
from cdc.parking.store import ParkingStore
from cdc.settings import load_settings
from cdc.wiring import sink_of

async def store(*names):
    entries = [
        Entry(Outcome.SKIPPED, f"0000-00000000016B3748-{number:08}", name, "customers",
              b"7", getattr(undecided, name), at_ms=1_800_000_000_000, xid=700)
        for number, name in enumerate(names)
    ]
    async with ParkingStore(sink_of(load_settings()), "withholding") as store:
        await store.create()
        await store.update_skipped(entries)

asyncio.run(store("ORDER_UNKNOWN", "OUTDATED_IF_COMPACTED", "ORDER_AND_POLICY_UNKNOWN"))
"""


def record(checkout, folder):
    env = SETTINGS | {"PATH": os.environ["PATH"], "PYTHONPATH": str(checkout)}
    with tempfile.TemporaryDirectory() as empty, chdir(empty):
        python("-c", STORE, env=env)
        write_json(folder / "withheld_rows.json", files("*.parked"))
