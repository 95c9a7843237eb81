"""What a relay stores between runs: its progress, and the WAL history it is on.

The record is one flat JSON object in a Kafka topic, a file or a table; the groups of
``Position`` exist only in Python. Fields are added but never renamed, so that a newer
relay can read an older record. ``flat_json`` reads the annotations at runtime.

Start at ``position``. Each group has its own module: ``identity``, ``coverage``,
``parking``, ``recovery``, ``losses`` and ``polling``. The docstring of ``cdc.position``
defines horizon, gap, history, epoch and term.
"""

from cdc.position.record.coverage import (
    UNCHANGED,
    Attachment,
    Coverage,
    Covered,
    Gap,
    Latest,
    PartitionCheck,
    PastResnapshot,
    Running,
    Savepoints,
    TransactionSample,
)
from cdc.position.record.identity import Identity, TableIdentity
from cdc.position.record.losses import DeletedRows, KnownLosses, LostTopic, Outage
from cdc.position.record.parking import ParkingState
from cdc.position.record.polling import (
    TIMELINE_STEP,
    PollId,
    PollingState,
    Receipts,
    TableState,
    Tally,
    WriteCounters,
)
from cdc.position.record.position import (
    DeliveryNote,
    LastStop,
    LastTransaction,
    Position,
    end_of,
    parse,
)
from cdc.position.record.recovery import (
    FailedTransaction,
    Overlap,
    RecoveryState,
    Unfinished,
)

__all__ = [
    "TIMELINE_STEP",
    "UNCHANGED",
    "Attachment",
    "Coverage",
    "Covered",
    "DeletedRows",
    "DeliveryNote",
    "FailedTransaction",
    "Gap",
    "Identity",
    "KnownLosses",
    "LastStop",
    "LastTransaction",
    "Latest",
    "LostTopic",
    "Outage",
    "Overlap",
    "ParkingState",
    "PartitionCheck",
    "PastResnapshot",
    "PollId",
    "PollingState",
    "Position",
    "Receipts",
    "RecoveryState",
    "Running",
    "Savepoints",
    "TableIdentity",
    "TableState",
    "Tally",
    "TransactionSample",
    "Unfinished",
    "WriteCounters",
    "end_of",
    "parse",
]
