"""walferry as it is usually run: a separate process, configured by its environment."""

import asyncio
from typing import Final
lazy from collections.abc import Mapping, Sequence

from bench.contestant import POLLING, Lane
from bench.process import Child, Command, fresh_folder, python

_INIT_DEADLINE_S: Final = 60.0


class Walferry:
    """``cdc run`` or another command, publishing to Kafka with acks=all.

    Args:
        name: its name in the results.
        settings: extra ``CDC_`` variables.
        arguments: the arguments of ``cdc``.
        markers: the transaction markers that its fencing leaves in each partition.

    """

    writes_to_kafka = True

    def __init__(
        self,
        name: str = "walferry",
        settings: Mapping[str, str] | None = None,
        *,
        arguments: Sequence[str] = ("run",),
        markers: int = 1,
    ) -> None:
        self.name = name
        self.markers = markers
        self._arguments = list(arguments)
        self._settings = dict(settings or {})

    def command(self, lane: Lane) -> Command:
        settings = {
            "CDC_POSTGRES__DSN": lane.dsn,
            "CDC_NAME": lane.slot,
            "CDC_SLOT__NAME": lane.slot,
            **_source(lane.plugin),
            "CDC_SNAPSHOT": "never",
            "CDC_KAFKA__BOOTSTRAP_SERVERS": lane.bootstrap_servers,
            "CDC_OUTBOX__TOPIC": f"{lane.prefix}.{{aggregatetype}}",
            **self._settings,
        }
        return cdc(self._arguments, settings)


def _source(plugin: str) -> dict[str, str]:
    return {"CDC_SOURCE" if plugin == POLLING else "CDC_SLOT__PLUGIN": plugin}


def cdc(arguments: list[str], settings: Mapping[str, str]) -> Command:
    """Return a ``cdc`` command with only these settings."""
    return python("-m", "cdc.cli", *arguments, variables=settings)


async def init(
    dsn: str, bootstrap_servers: str, *, slot: str, plugin: str = "pgoutput"
) -> None:
    """Create the outbox, publication, slot and the broker's objects.

    Raises:
        RuntimeError: ``cdc init`` failed; the message has the end of its log.

    """
    settings = {
        "CDC_POSTGRES__DSN": dsn,
        "CDC_NAME": slot,
        "CDC_SLOT__NAME": slot,
        **_source(plugin),
        "CDC_SNAPSHOT": "never",
        "CDC_KAFKA__BOOTSTRAP_SERVERS": bootstrap_servers,
    }
    with fresh_folder() as folder:
        child = Child(cdc(["init"], settings), folder)
        if await asyncio.to_thread(child.wait, _INIT_DEADLINE_S):
            raise RuntimeError(f"cdc init failed: {child.last_words()}")
