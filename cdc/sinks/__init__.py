"""Where events go, and where positions are kept: one object for each broker.

:mod:`cdc.sinks.interface` says what a sink has to do. A new one is a module with the
functions ``from_settings`` and ``naming``, a line in ``BUILT_IN`` and a settings group.
"""

from typing import Final

from cdc.sinks.deprecated import (
    AppendsOnce,
    AsksBeforeSending,
    CountsByTopic,
    FollowsHistory,
    HasQueues,
    KnowsRepeats,
    LosesConnection,
    Makes,
    Parks,
    TellsPositions,
)
from cdc.sinks.interface import (
    Connectable,
    Delivery,
    Naming,
    ParkedRecords,
    ParkingPlace,
    PartialDelivery,
    PositionStore,
    PublishedIdReader,
    Sink,
    StoredPosition,
    Taken,
    WriteInterval,
    remedies_of,
)
from cdc.sinks.reader import Record, RecordReader, Retained

# Deprecated aliases.
Kept = StoredPosition
Pace = WriteInterval
ReadBack = PublishedIdReader

__all__ = [
    "BUILT_IN",
    "AppendsOnce",
    "AsksBeforeSending",
    "Connectable",
    "CountsByTopic",
    "Delivery",
    "FollowsHistory",
    "HasQueues",
    "Kept",
    "KnowsRepeats",
    "LosesConnection",
    "Makes",
    "Naming",
    "Pace",
    "ParkedRecords",
    "ParkingPlace",
    "Parks",
    "PartialDelivery",
    "PositionStore",
    "PublishedIdReader",
    "ReadBack",
    "Record",
    "RecordReader",
    "Retained",
    "Sink",
    "StoredPosition",
    "Taken",
    "TellsPositions",
    "WriteInterval",
    "remedies_of",
]

BUILT_IN: Final = {
    "kafka": "cdc.sinks.kafka.sink",
    "jsonl": "cdc.sinks.jsonl.sink",
    "rabbitmq": "cdc.sinks.rabbitmq.sink",
}
"""What ``CDC_SINK`` may name, and the module of that sink. Its ``from_settings`` makes
it of the settings group of the same name."""
