"""What ``loop/continuity.py`` needs from a broker that can remember a bookmark.

A *bookmark* is a row in the consumer's database with a count, which grows as events are
applied or stored. The broker gets that count with the consumer's position, as its
*label*. A database whose count is below the label has lost commits, and that still
shows after a restart of the consumer. Ignored events do not count, as they leave
nothing that a database could lose.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final

from walferry.inbox.processing.transient import causes
lazy from walferry.connections import Steps
lazy from walferry.inbox.message import Message
lazy from walferry.inbox.operating.loss import Loss
lazy from walferry.inbox.tables import Store

type Report = Callable[[], None]
"""What a chore returns, to be called in the loop's thread."""

NO_BOOKMARKS: Final = (
    "consumer %r keeps no bookmarks, so it cannot notice a restore while it is stopped:"
    " it needs SELECT, INSERT and UPDATE on the table %s, and any row level security"
    " there must permit them"
)
_INSUFFICIENT_PRIVILEGE: Final = "42501"


def is_denial(error: Exception) -> bool:
    """Return whether a privilege was missing, or row level security has objected.

    Only a write can tell the latter, because a policy may be any expression.
    """
    return any(
        getattr(cause, name, None) == _INSUFFICIENT_PRIVILEGE
        for cause in causes(error)
        for name in ("sqlstate", "pgcode")
    )


class Keeper(ABC):
    """Keeps one loop's bookmarks. The loop runs its queries, called *chores*.

    Attributes:
        error: why the broker's labels could not be read.
        is_denied: whether Postgres has denied a chore. It then keeps no bookmarks.

    """

    error: str | None = None
    is_denied = False
    _loss: Loss | None = None

    @property
    def judges_lost_ids(self) -> bool:
        """Whether its bookmarks tell if lost events had been acknowledged."""
        return False

    def take_loss(self) -> Loss | None:
        """Return the loss that the last chore has recorded, once."""
        loss, self._loss = self._loss, None
        return loss

    async def follow(self) -> None:  # noqa: B027 - optional
        """Make the requests to the broker that come before or after a chore."""

    def note_decision(self) -> None:  # noqa: B027 - optional
        """Take in that an operator has ended the wait."""

    def note_failure(self, retry_at: float) -> None:  # noqa: B027 - optional
        """Take in that a chore has failed."""

    def note_denial(self) -> None:
        """Go on without bookmarks, after an error for which :func:`is_denial` holds."""
        self.is_denied = True

    @abstractmethod
    def note_try(self, message: Message) -> None:
        """Take in that the database has a message, before the receiver finishes it."""

    @abstractmethod
    def allows_handlers(self) -> bool:
        """Return whether the labels of all received messages have been compared."""

    @abstractmethod
    def start_over(self, *, has_lost_ids: bool) -> None:
        """Compare again, because the database is on another server."""

    @abstractmethod
    def has_chore(self) -> bool:
        """Return whether :meth:`chore` is due."""

    @abstractmethod
    def chore(self, store: Store) -> Steps[Report]:
        """Return the queries that compare the bookmarks, or else advance them."""

    @abstractmethod
    async def last_chore(self, store: Store) -> Steps[Report] | None:
        """Return the queries that bookmark what has been finished, if anything."""
