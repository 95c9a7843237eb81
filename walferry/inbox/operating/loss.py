"""The losses for which a consumer waits, and what to do about each. Does no I/O."""

import shlex
from collections.abc import Collection
from enum import StrEnum
from typing import Final

MARKER: Final = "walferry-loss-"
"""Followed by a loss, this is the id under which the inbox records it."""


class Loss(StrEnum):
    """Why a consumer waits. A loss that a rewind cannot repair comes first."""

    NO_BOOKMARK = "no_bookmark"
    DELETED = "deleted"
    BEHIND = "behind"

    def explain(self, consumer: str) -> str:
        """Return the cause and its remedy."""
        command = f"walferry inbox rewind {shlex.quote(consumer)}"
        lacks = "the database has lost events, as in a failover or a restore"
        return {
            Loss.NO_BOOKMARK: f"{lacks}, and has no bookmark to rewind to. Follow"
            f' "After a restore" in the manual, and then run `{command} --accept-loss`',
            Loss.DELETED: "Kafka has deleted the group's offsets, and records that it"
            " had not read. `cdc audit --inbox` lists the missing events. To go on"
            f" without them, run `{command} --accept-loss`",
            Loss.BEHIND: f"{lacks}. To read them again, run `{command}`; to go on"
            " without them, add --accept-loss",
        }[self]


def worst(losses: Collection[str | None]) -> Loss | None:
    """Return the loss that decides the remedy, if there is any."""
    return next((loss for loss in Loss if loss in losses), None)
