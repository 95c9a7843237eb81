"""Gives a message the id and ordering key under which the inbox records it."""

from collections.abc import Callable
from dataclasses import dataclass

from walferry.errors import UsageError
from walferry.inbox.message import (
    Arrival,
    Message,
    Undecodable,
    require_content,
    require_storable_id,
    unidentified,
    with_ordering_key,
)
from walferry.inbox.processing.failures import ParkedMessage


@dataclass(frozen=True, slots=True, kw_only=True)
class Identifier:
    """Applies an inbox's settings, which :class:`Inbox` describes, to messages."""

    id_of: Callable[[Message], str]
    key_of: Callable[[Message], object] | None
    by_key: bool
    parks_without_id: bool

    def arrival(self, message: Message) -> Arrival:
        """Identify a message for a handler. An error is left for its turn to raise."""
        if isinstance(message, ParkedMessage):
            return Arrival(message.event_id, message)
        try:
            if isinstance(message, Undecodable):
                return self._undecodable(message)
            require_content(message)
            identify = self.leniently if self.parks_without_id else self.strictly
            return identify(message)
        except Exception as error:  # noqa: BLE001 - also from id_of or key_of
            return Arrival("", message, error=error)

    def strictly(self, message: Message) -> Arrival:
        if self.key_of is not None:
            message = with_ordering_key(message, self.key_of(message))
        return Arrival(self.id_of(message), message)

    def leniently(self, message: Message) -> Arrival:
        """Give a message without a usable id or key a substitute id, and a defect."""
        try:
            arrival = self.strictly(message)
            require_storable_id(arrival.event_id)
        except Exception as error:  # noqa: BLE001 - from the user's id_of or key_of
            is_ours = isinstance(error, UsageError)
            defect = str(error) if is_ours else f"no usable id or key: {error!r}"
            return unidentified(message, defect)
        return arrival

    def _undecodable(self, message: Undecodable) -> Arrival:
        """Park a malformed record. Its bytes may be fine if the error is another."""
        problem = f"the deserializer failed on {message.place}: {message.error!r}"
        if not message.is_malformed:
            raise UsageError(
                f"{problem}. If a restart fails too, remove the consumer's deserializer"
                " and parse the bytes in your handler, so that the record can be parked"
            ) from message.error
        require_content(message)
        event_id, known, *_ = self.leniently(message)
        # It is parked without a look at its key, so it must not join retrying rows.
        keyed = known if self.by_key else with_ordering_key(known, None)
        return Arrival(event_id, keyed, problem)
