"""NATS JetStream: the relay against Debezium Server, a bare publisher and Kafka."""

import asyncio
from base64 import b64decode
from contextlib import (
    AbstractAsyncContextManager,
    ExitStack,
    asynccontextmanager,
    closing,
    suppress,
)
from dataclasses import replace
from importlib.metadata import version
from typing import Final, Self
lazy from collections.abc import AsyncIterator, Sequence

from bench import latency
from bench.catch_up import HEAD, METHOD, add_rows
from bench.debezium_server import DEBEZIUM_SERVER, DebeziumServer, into_nats
from bench.destination import Comparison, compare
from bench.events import Events
from bench.laps import Course, laps, ratio
from bench.race import RaceFailed
from bench.source import Source
from bench.steady import Load, Times, steady
from bench.table import Table
from bench.walferry import Walferry
from cdc.errors import RequirementMissing
from cdc.local import LocalNats
from cdc.sinks.nats.config import new_config
from walferry.jetstream.access import Access
from walferry.jetstream.connection import Connection
from walferry.jetstream.errors import ApiError, NatsError
lazy from bench.contestant import Contestant
lazy from bench.session import Session

_STREAM: Final = "outbox"
_ROWS: Final = 5
_SYNCHRONOUS_SHARE: Final = 10
"""Debezium Server gets this many times fewer events if it awaits each one."""
_COMMITS_PER_S: Final = (1_000, 100)
_TIMEOUT_S: Final = 60.0


async def nats(session: Session) -> None:
    """Measure one stream on one server, with its default ``sync_interval``."""
    session.report.version("nats-py", version("nats-py"))
    with closing(LocalNats()) as server:
        await asyncio.to_thread(server.start)
        try:
            connecting = Connection.open(Access(server.url), timeout_s=_TIMEOUT_S)
            async with await connecting as connection:
                session.report.version("NATS", connection.version)
                await _measure(session, Stream(server.url, connection))
        except NatsError as exc:
            raise RaceFailed(f"NATS: {exc}") from exc


async def _measure(session: Session, stream: Stream) -> None:
    settings = {"CDC_SINK": "nats", "CDC_NATS__URL": stream.address}
    comparison = Comparison(
        title="NATS",
        destination=stream,
        settings=settings,
        bare_name="a bare nats-py publisher",
        bare_module="bench.bare_nats",
        least_ratio=0.5,
        races_long_backlog=True,
    )
    await compare(session, comparison)
    # Otherwise this would be the lane's address, which is no Kafka's.
    settings["CDC_KAFKA__BOOTSTRAP_SERVERS"] = session.broker.address
    async with Source("18", session.broker.address) as source:
        ours = Walferry(settings=settings, markers=0)
        await _catch_up(session, source, stream, ours)
        ours = Walferry("walferry to NATS", settings, markers=0)
        await _latency(session, source, stream, ours)


async def _catch_up(
    session: Session, source: Source, stream: Stream, ours: Contestant
) -> None:
    report, options = session.report, session.options
    with ExitStack() as stack:
        try:
            quick, slow = (
                stack.enter_context(
                    closing(DebeziumServer(into_nats(is_async=is_async), name))
                )
                for is_async, name in (
                    (True, "Debezium Server, asynchronous"),
                    (False, "Debezium Server, synchronous"),
                )
            )
        except RequirementMissing as exc:
            report.left_out(f"Debezium Server: {exc} -> {exc.hint}")
            return
        report.version("Debezium Server", DEBEZIUM_SERVER)
        many = Events.about(options.events, _ROWS)
        fewer = Events.about(options.events // _SYNCHRONOUS_SHARE, _ROWS)
        title = "Catch-up into NATS, beside Debezium Server"
        with report.table(Table(title=title, head=HEAD, notes=[METHOD])) as table:
            for label, events, peer, runs in (
                (f"{many.count:,}, a key each", many, quick, options.runs),
                (
                    f"{many.count:,}, one key",
                    replace(many, keys=1),
                    quick,
                    options.runs,
                ),
                (f"{fewer.count:,}, a key each", fewer, slow, 1),
            ):
                course = Course(
                    label=label,
                    source=source,
                    broker=stream,
                    plugin="pgoutput",
                    events=events,
                )
                results = await laps(course, [ours, peer], runs, report)
                add_rows(table, label, results)
                value = ratio(results[ours.name], results[peer.name], "rate")
                report.target(f"NATS, {label}: rate / {peer.name}", value, least=2)


async def _latency(
    session: Session, source: Source, stream: Stream, ours: Contestant
) -> None:
    report, seconds = session.report, session.options.seconds / 2
    kafka = Walferry("walferry to Kafka")
    loads = [Load(per_second=rate, rows=1, seconds=seconds) for rate in _COMMITS_PER_S]
    report.say("warming up Kafka")
    await steady(kafka, source, session.broker, replace(loads[0], seconds=8 * seconds))
    found: list[dict[str, list[Times | None]]] = [
        {ours.name: [], kafka.name: []} for _ in loads
    ]
    for _ in range(session.options.runs):
        for relay, broker in (ours, stream), (kafka, session.broker):
            measured = await latency.one_lap(session, source, relay, loads, broker)
            for times, one in zip(found, measured, strict=True):
                times[relay.name].append(one)
    with report.table(Table(title="Latency into NATS", head=latency.HEAD)) as table:
        for load, times in zip(loads, found, strict=True):
            latency.add_rows(table, load, times)
    value = latency.consumed_ratio(found[-1][ours.name], found[-1][kafka.name], "p50")
    what = f"NATS at {loads[-1].per_second} commits/s: p50 / that of Kafka"
    report.target(what, value, most=1.5)


class Stream:
    """The stream that ``cdc init`` creates, anew for each race."""

    partitions = 1

    def __init__(self, url: str, connection: Connection) -> None:
        self.address = url
        self._api = connection.api
        self._subject = ""

    @asynccontextmanager
    async def topics(
        self, names: Sequence[str], *, partitions: int
    ) -> AsyncIterator[Self]:
        del partitions
        (self._subject,) = names
        with suppress(ApiError):  # there is none yet
            await self._api(f"STREAM.DELETE.{_STREAM}")
        prefix = self._subject.rpartition(".")[0]
        config = new_config(_STREAM, [f"{prefix}.>"], 1)
        await self._api(f"STREAM.CREATE.{_STREAM}", config)
        yield self

    def timed_topic(self, name: str) -> AbstractAsyncContextManager[Self]:
        return self.topics([name], partitions=1)

    def reader(self, topic: str) -> tuple[str, ...]:
        return "bench.nats_reader", self.address, topic

    async def total(self) -> int:
        wanted = {"subjects_filter": self._subject}
        state = (await self._api(f"STREAM.INFO.{_STREAM}", wanted))["state"]
        return int(state.get("subjects", {}).get(self._subject, 0))

    async def headers(self) -> str:
        wanted = {"last_by_subj": self._subject}
        found = await self._api(f"STREAM.MSG.GET.{_STREAM}", wanted)
        return repr(b64decode(found["message"].get("hdrs", "")))
