"""The base class for a session that publishes the backlog up to a point, then stops."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from typing import TYPE_CHECKING, Any, Final

from cdc.errors import Undelivered
from cdc.relay.lock import alongside
from cdc.relay.session import Session

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from cdc.position import Position
    from cdc.relay.pipeline import Pipeline

STALL_LIMIT_S: Final = 60.0
_CHECK_S: Final = 0.05


class Draining(Session):
    """Runs the relay until its backlog is published, and then stops it.

    Subclasses define the end of the backlog in :meth:`_is_done`. The run fails with
    Undelivered if the sink makes no progress for ``STALL_LIMIT_S``.
    """

    @abstractmethod
    def _is_done(self, pipeline: Pipeline) -> bool:
        """Return whether the backlog has been published, so that the relay can stop.

        The sink must have acknowledged the events, and the relay must have saved its
        progress.
        """

    @property
    def position(self) -> Position | None:
        """The last stored position; None before the session has started."""
        return None if self._pipeline is None else self._pipeline.position

    async def _run_with_monitors(
        self, pipeline: Pipeline, watching: Coroutine[Any, Any, None]
    ) -> None:
        async with alongside(self._stop_when_done(pipeline)):
            await super()._run_with_monitors(pipeline, watching)

    async def _stop_when_done(self, pipeline: Pipeline) -> None:
        while not self._is_done(pipeline):
            if self._runtime.silence_s() > STALL_LIMIT_S:
                why = next(iter(self._sink.troubles), "the sink does not answer")
                raise Undelivered(
                    f"the backlog cannot be published: {why}",
                    hint="nothing is lost; fix that, then run the command again",
                )
            await asyncio.sleep(_CHECK_S)
        pipeline.stop(grace_s=self._config.grace_s)
