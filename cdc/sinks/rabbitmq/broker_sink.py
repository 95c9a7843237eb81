"""What the sinks for exchanges and for streams have in common."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, TypeVar

import structlog

from cdc.errors import RecordTooLarge
from cdc.outbox.event import without_detected_headers
from cdc.outbox.headers_column import PREBUILT_HEADER
from cdc.sinks.interface import Sink
from cdc.sinks.rabbitmq.access import Broker
from cdc.sinks.rabbitmq.kind import naming_of
from cdc.sinks.rabbitmq.losses import RabbitmqPositions
from cdc.sinks.rabbitmq.message import RAISE_LIMIT
from cdc.sinks.rabbitmq.scope import OrderScopes
from cdc.sinks.stores.source_table import setup_sql_of

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from cdc.errors import CdcError, RecordRefused
    from cdc.outbox import Event
    from cdc.sinks.interface import ParkingPlace, PositionStore, TopicCount
    from cdc.sinks.rabbitmq.link import Link
    from cdc.sinks.rabbitmq.settings import RabbitmqSettings

_STORE_LOSSES_S: Final = 0.5

_Encoded = TypeVar("_Encoded")
_log = structlog.get_logger("cdc.sinks.rabbitmq")


class BrokerSink(Sink):
    """The base class of the exchange sink and the stream sink.

    Positions and parked events are stored outside RabbitMQ, because reading a message
    removes it from its queue.
    """

    orders_across_topics = True
    _connection: Link

    def __init__(
        self,
        settings: RabbitmqSettings,
        relay: str,
        positions: PositionStore,
        parking: ParkingPlace | None = None,
    ) -> None:
        self._settings = settings
        self._broker = Broker(settings, relay)
        self._scopes = OrderScopes(naming_of(settings).topic)
        self.positions = positions
        self.parking = parking
        self.max_event_bytes = settings.max_message_bytes
        self.taken: dict[str, TopicCount] = {}
        self.lost_topics = self._broker.losses.found
        self._watermarks = (
            positions if isinstance(positions, RabbitmqPositions) else None
        )
        if self._watermarks is not None:
            self._watermarks.losses = self._broker.losses.found

    async def until_lost(self) -> None:
        """Wait until the connection ends, and raise the error that ended it.

        Meanwhile, if a queue or stream turns out to have been deleted, store that fact
        with the position.
        """
        ended = asyncio.create_task(self._connection.until_lost(), name="rabbitmq-end")
        try:
            while not ended.done():
                await self._store_losses()
                await asyncio.wait([ended], timeout=_STORE_LOSSES_S)
            await ended
        finally:
            ended.cancel()
            await asyncio.gather(ended, return_exceptions=True)

    def _restore_watermark(self) -> None:
        """Load what RabbitMQ confirmed to earlier runs, if this relay is the leader.

        For an exchange, this loads the routing keys whose messages reached a queue. For
        a stream, it loads the last confirmed publishing id. The relay uses these values
        to notice that a queue or stream has since been deleted; see
        :mod:`cdc.sinks.rabbitmq.losses`.
        """
        if self._watermarks is not None and self.is_leader:
            self._broker.losses.restore(self._watermarks.watermark)
            self._watermarks.next_watermark = self._broker.losses.watermark

    async def _store_losses(self) -> None:
        if self._watermarks is not None and self.is_leader:
            await self._watermarks.store_losses()

    def order_scope(
        self, topic: str, headers: Sequence[tuple[str, bytes | None]]
    ) -> str:
        """Return the part of the routing key that an aggregate's events share.

        For example, that is ``order`` for ``order.placed`` and ``order.paid``. Events
        with the same result and the same key are kept in order.
        """
        return self._scopes.of(topic, headers)

    def remedy_for(self, error: CdcError) -> str:
        """For RecordTooLarge, return advice to increase the size limits.

        All other errors already carry a hint.
        """
        return RAISE_LIMIT if isinstance(error, RecordTooLarge) else ""

    def setup_sql(self, role: str) -> list[str]:
        """Return the SQL for the tables of positions and parked events."""
        return setup_sql_of(self, role)


def without_headers(
    event: Event, rejection: RecordRefused, encode: Callable[[Event], _Encoded]
) -> _Encoded:
    """Encode a rejected event again, without the headers from its outbox row.

    The relay can detect a headers column without being configured to use it. The user
    did not ask for those headers, so they must not cause the event to be rejected.

    Raises ``rejection`` if the event has no headers from a detected column. Also raises
    it for a prebuilt message such as a Celery task, which would reach no worker without
    its headers.
    """
    plain = without_detected_headers(event)
    if plain is None or PREBUILT_HEADER in dict(event.headers):
        raise rejection
    encoded = encode(plain)
    _log.warning(
        "headers_dropped",
        event_id=event.event_id,
        topic=event.topic,
        reason=str(rejection),
    )
    return encoded
