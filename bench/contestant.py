"""A program that is measured, and what it is given to work on."""

from dataclasses import dataclass
from typing import Final, Protocol
lazy from pathlib import Path

lazy from bench.process import Command

POLLING: Final = "polling"
"""Stands in for the output plugin when there is no slot."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Lane:
    """A contestant's inputs.

    Attributes:
        dsn: the database's connection string.
        slot: the slot, for its exclusive use.
        plugin: the slot's plugin, or ``polling``, where ``slot`` only names the relay.
        recvlogical: the path of the server's own pg_recvlogical.
        bootstrap_servers: Kafka's address, or RabbitMQ's URL.
        prefix: topics are named ``prefix.aggregatetype``.
        end_lsn: the end of the measured WAL.
        folder: for the contestant's own files.

    """

    dsn: str
    slot: str
    plugin: str
    recvlogical: str
    bootstrap_servers: str
    prefix: str
    end_lsn: str
    folder: Path

    @property
    def output(self) -> Path:
        """The output file of a contestant that does not use Kafka."""
        return self.folder / "output"


class Contestant(Protocol):
    """A program that reads a slot."""

    @property
    def name(self) -> str:
        """Its name in the results."""
        ...

    @property
    def writes_to_kafka(self) -> bool:
        """Whether it fills topics until stopped; otherwise it exits when done."""
        ...

    @property
    def markers(self) -> int:
        """How many transaction markers it leaves in each partition."""
        ...

    def command(self, lane: Lane) -> Command:
        """Return the command of the process to measure."""
        ...
