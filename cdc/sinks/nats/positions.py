"""Stores the position in Postgres, with the watermark of the stream."""

import secrets
from collections.abc import Sequence
from contextlib import aclosing, suppress

from cdc.outbox.event_position import transaction_of
from cdc.position.record.position import end_of
from cdc.sinks.nats.failures import StreamMissing
from cdc.sinks.nats.stream import connect
from cdc.sinks.nats.watermark import Progress, Watermark
from cdc.sinks.stores.watermarks import WatermarkPositions
lazy from cdc.sinks import StoredPosition
lazy from cdc.sinks.nats.settings import NatsSettings
lazy from walferry_base.postgres import Target


class NatsPositions(WatermarkPositions[Watermark]):
    """Stores each position with the watermark that belongs to it.

    Args:
        subject: a filter for the relay's events.

    Attributes:
        progress: that of the leader's latest session. It outlasts the session, because
            a recovery stores its position after it has closed the sink.

    """

    member = "nats"
    progress: Progress | None = None

    def __init__(
        self,
        source: Target,
        schemas: Sequence[str],
        relay: str,
        settings: NatsSettings,
        subject: str,
    ) -> None:
        super().__init__(source, schemas, relay, Watermark(tag=secrets.token_hex(6)))
        self._settings = settings
        self._subject = subject

    @property
    def current(self) -> Watermark:
        """The watermark, with what has been acknowledged since it was stored."""
        return self.progress.watermark if self.progress else self.watermark

    async def __aexit__(self, *exc: object) -> None:
        self.progress = None  # another relay may lead next
        await super().__aexit__(*exc)

    async def newest_published(self) -> str:
        watermark, newest = self.watermark, ""
        if watermark.stream != self._settings.stream:
            return ""
        with suppress(StreamMissing):
            async with (
                connect(self._settings) as stream,
                aclosing(stream.read(self._subject, watermark.start + 1)) as chunks,
            ):
                async for chunk in chunks:
                    own = (one.record for one in chunk if one.tag == watermark.tag)
                    newest = max([newest, *(record.position for record in own)])
        return newest

    async def store_watermark(self) -> None:
        """Store the current watermark, by rewriting the last position."""
        async with self._turn:
            if self._last is not None:
                await self._store(self._last)

    async def _store(self, kept: StoredPosition) -> None:
        if self.progress is not None:
            self.progress.advance(transaction_of(*end_of(kept.document)))
        self.watermark = self.current
        await super()._store(kept)
