"""The options and shared resources that every scenario receives."""

from dataclasses import dataclass
lazy from pathlib import Path

lazy from bench.broker import Broker
lazy from bench.report import Report


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The command-line options.

    Attributes:
        only: the names of the scenarios to run.
        runs: the number of repetitions of each comparison.
        events: the number of events in a catch-up.
        seconds: the duration of a steady load, and of an idle period.
        folder: for the results.

    """

    only: tuple[str, ...]
    runs: int
    events: int
    seconds: float
    folder: Path


@dataclass(frozen=True, slots=True, kw_only=True)
class Session:
    """The options, the report, and the Kafka that all scenarios share."""

    options: Options
    report: Report
    broker: Broker
