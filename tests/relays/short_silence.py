"""Runs ``cdc`` with limits so short that seconds without data are a long silence."""

import runpy

from cdc.sources.slot import watch
from cdc.sources.slot.queries import unread
from cdc.sources.slot.streaming import publication_monitor
from cdc.sources.slot.streaming.stream import ReplicationStream

if __name__ == "__main__":
    ReplicationStream.__init__.__kwdefaults__["silence_timeout_s"] = 4.0
    publication_monitor._ANSWER_LIMIT_S = 1.5
    watch.BEHIND_S = unread._STEP_LIMIT_S = 1.0
    runpy.run_module("cdc.cli", run_name="__main__", alter_sys=True)
