"""How far a relay is, on which history, and whether a server is still as it was left.

Pure. ``record`` is what is stored; ``horizon`` and ``gaps`` tell which rows may be
unpublished; ``verification`` compares the record with a server, and
``publication_changes`` with what carries the tables; ``resume`` goes on from it.
"""

from cdc.position.gaps import (
    UNCHANGED,
    LeftOut,
    begins_anew,
    covering,
    gaps_of,
    interrupted,
    looked_through,
    republished,
)
from cdc.position.horizon import (
    acknowledged,
    ended_by_ms,
    horizon_at,
    read_back_from_ms,
    sampled,
)
from cdc.position.publication_changes import (
    ROW_FILTER,
    STORAGE,
    Publication,
    changed_since,
)
from cdc.position.record import (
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
from cdc.position.resume import ResumeFilter, first_position, resumed
from cdc.position.verification import (
    MismatchCause,
    ServerState,
    SlotGone,
    SourceMismatch,
    history_end,
    on_own_timeline,
    verify,
    verify_publication,
    waits_for_promotion,
)

__all__ = [
    "ROW_FILTER",
    "STORAGE",
    "UNCHANGED",
    "Coverage",
    "Covered",
    "FailedTransaction",
    "Gap",
    "Identity",
    "LastTransaction",
    "Latest",
    "LeftOut",
    "MismatchCause",
    "Outage",
    "Overlap",
    "PastResnapshot",
    "Position",
    "Publication",
    "ResumeFilter",
    "ServerState",
    "SlotGone",
    "SourceMismatch",
    "TransactionSample",
    "Unfinished",
    "acknowledged",
    "begins_anew",
    "changed_since",
    "covering",
    "ended_by_ms",
    "first_position",
    "gaps_of",
    "history_end",
    "horizon_at",
    "interrupted",
    "looked_through",
    "on_own_timeline",
    "parse",
    "read_back_from_ms",
    "republished",
    "resumed",
    "sampled",
    "verify",
    "verify_publication",
    "waits_for_promotion",
]
