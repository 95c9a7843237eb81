"""Stops a pipeline once its backlog is published, for commands that publish."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from cdc.errors import Undelivered

if TYPE_CHECKING:
    from collections.abc import Callable

    from cdc.relay.context import SessionContext
    from cdc.relay.pipeline import Pipeline
    from slots.lsn import Lsn

STALL_LIMIT_S: Final = 60.0
_CHECK_S: Final = 0.05


async def stop_when_drained(
    pipeline: Pipeline, is_drained: Callable[[Lsn], bool], context: SessionContext
) -> None:
    """Stop ``pipeline`` once ``is_drained`` accepts its confirmed position.

    Raises Undelivered if the sink makes no progress for ``STALL_LIMIT_S``.
    """
    while not is_drained(pipeline.confirmed):
        if context.runtime.silence_s() > STALL_LIMIT_S:
            why = next(iter(context.sink.troubles), "the sink does not answer")
            raise Undelivered(
                f"the backlog cannot be published: {why}",
                hint="nothing is lost; fix that, then run the command again",
            )
        await asyncio.sleep(_CHECK_S)
    pipeline.stop(grace_s=context.config.grace_s)
