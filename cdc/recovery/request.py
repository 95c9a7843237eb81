"""What an operator asks of ``cdc recover``."""

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoverRequest:
    """The command-line options of ``cdc recover``.

    Attributes:
        bounds: which outbox rows to recover. The mapping holds the ``--since`` or
            ``--all`` option. If it is empty, recovery starts from the stored position.
        skips: whether the relay should resume without publishing the events it missed.
        accepts_losses: whether to also clear the alarms for lost events.
        accepts_older_timeline: whether to accept a server on an older Postgres timeline
            than the relay last read from.
        slot_timeout_s: how long the recovery may wait for open transactions, and
            how long the trial of an existing slot may take.
        dry_run: whether the plan is only shown.

    """

    bounds: Mapping[str, str]
    skips: bool = False
    accepts_losses: bool = False
    accepts_older_timeline: bool = False
    slot_timeout_s: float = 60.0
    dry_run: bool = False

    @property
    def counts_present(self) -> bool:
        """Whether the plan reads the sink, to count the events that it already has.

        It does not if the recovery itself will, because delivery waits for both.
        """
        return self.dry_run or self.skips
