"""Helpers for testing sinks and code that runs a relay.

To test a custom sink, start at :mod:`.contract`. ``memory`` and ``scripted_stream``
contain in-memory fakes of a sink and of a replication stream. ``pytest`` is a plugin
whose ``relay`` fixture runs a real relay into memory.
"""

from cdc.testing.memory import FaultScript, MemoryParking, MemoryPositions, MemorySink
from cdc.testing.scripted_stream import ScriptedStream

__all__ = [
    "FaultScript",
    "MemoryParking",
    "MemoryPositions",
    "MemorySink",
    "ScriptedStream",
]
