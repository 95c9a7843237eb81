"""Distant links: the relay with a delayed Postgres, RabbitMQ or Redis.

One link is delayed at a time. Its rate is compared with that of a direct connection,
so the ratio also bears the proxy's CPU time.
"""

import asyncio
from contextlib import asynccontextmanager, closing
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Final
lazy from collections.abc import AsyncIterator, Awaitable, Callable, Mapping

from psycopg.conninfo import make_conninfo
from redis import RedisError
from redis.asyncio import Redis

from bench import to_redis
from bench.broker import PARTITIONS
from bench.contestant import POLLING, Lane
from bench.events import Events
from bench.figures import spread
from bench.laps import TEMPLATE, Broker, fresh_lane, ratio
from bench.link import link
from bench.process import Child
from bench.rabbitmq import sink_to
from bench.rabbitmq_relays import Queue
from bench.race import RaceFailed, Run, warmed, whole_command
from bench.recovery import outage
from bench.source import Source
from bench.table import Table, around, mebibytes
from bench.walferry import Walferry
from cdc.local import LocalRabbitmq, LocalRedis, PortLease
lazy from bench.session import Session

_ROUND_TRIPS_MS: Final = (0, 2, 20)
_LEAST_RATIO: Final = 0.5
_ROWS: Final = 5
_WARM_UP: Final = 0.2
_TIMEOUT_S: Final = 60.0
_EXCHANGE: Final = "bench"
_HEAD: Final = (
    "link",
    "round trip, ms",
    "events",
    "events/s",
    "first event, s",
    "whole command, s",
    "RSS peak MiB",
)
_METHOD: Final = (
    "Events of 1 KB, five per transaction. Rates leave out the first fifth of them;"
    " times count from the launch. At 0 ms there is no proxy. With a delayed Postgres,"
    " the sink is Kafka."
)


async def links(session: Session) -> None:
    """Measure each link at each round trip, and compare with its loopback rate."""
    report, count = session.report, session.options.events
    # RabbitMQ is slower, and a resnapshot's outage takes three times its rows.
    many, few = Events.about(count // 4, _ROWS), Events.about(count // 10, _ROWS)
    table = Table(title="Distant Postgres, RabbitMQ and Redis", head=_HEAD)
    table.notes.append(_METHOD)
    with report.table(table):
        async with Source("18", session.broker.address) as source:
            report.version("Postgres 18", source.release)
            races = _Races(session, source, table)
            async with races.backlog(many):
                await races.compare("Postgres, slot", partial(races.slot, many))
                await _redis(races, many)
            async with races.backlog(few):
                await _rabbitmq(races, few)
            await races.compare("Postgres, polling", partial(races.polling, many))
            resnapshot = partial(races.resnapshot, few)
            await races.compare("Postgres, resnapshot", resnapshot)


async def _redis(races: _Races, events: Events) -> None:
    with closing(LocalRedis(to_redis.SETTINGS)) as server:
        await asyncio.to_thread(server.start)

        def settings(port: int) -> dict[str, str]:
            url = server.url.replace(f":{server.port}", f":{port}")
            return {"CDC_SINK": "redis", "CDC_REDIS__URL": url}

        try:
            async with Redis.from_url(server.url, socket_timeout=_TIMEOUT_S) as client:
                stream = to_redis.Stream(server.url, client)
                await races.compare_sink("Redis", stream, server.port, settings, events)
        except RedisError as exc:
            raise RaceFailed(f"Redis: {exc}") from exc


async def _rabbitmq(races: _Races, events: Events) -> None:
    with closing(await asyncio.to_thread(LocalRabbitmq().__enter__)) as server:

        def settings(port: int) -> dict[str, str]:
            return {
                "CDC_SINK": "rabbitmq",
                "CDC_RABBITMQ__URL": server.url.replace(f":{server.port}", f":{port}"),
                "CDC_RABBITMQ__EXCHANGE": _EXCHANGE,
            }

        queue = Queue(server.url, sink_to(server, _EXCHANGE), _EXCHANGE)
        await races.compare_sink("RabbitMQ", queue, server.port, settings, events)


@dataclass(frozen=True, slots=True)
class _Races:
    """Runs relays on one Postgres. A race takes the port that leads to its server."""

    session: Session
    source: Source
    table: Table

    @asynccontextmanager
    async def backlog(self, events: Events) -> AsyncIterator[None]:
        """Keep events in the template slot for the block."""
        async with self.source.slot(TEMPLATE, "pgoutput"):
            await self.source.fill(events)
            yield

    async def compare(
        self, name: str, race: Callable[[int], Awaitable[Run]], port: int = 0
    ) -> None:
        """Race at each round trip to a port, by default that of Postgres."""
        report = self.session.report
        found: dict[int, list[Run]] = {ms: [] for ms in _ROUND_TRIPS_MS}
        for _ in range(-(-self.session.options.runs // 2)):
            # Loopback is last, so that a cold broker cannot improve the ratios.
            for ms, runs in reversed(found.items()):
                async with _delayed(port or self.source.port, ms) as near_port:
                    run = await race(near_port)
                if run.repeated:
                    raise RaceFailed(f"{name} at {ms} ms: {run.repeated} repeated")
                runs.append(run)
                warm, label = warmed(run, _WARM_UP), f"{name}, {ms} ms"
                report.keep("links", asdict(replace(warm, contestant=label, points=())))
                report.say(f"{label}: {warm.rate:,.0f}/s, {run.seconds:.1f} s in all")
        self._summarize(name, found)

    async def compare_sink(
        self,
        name: str,
        destination: Broker,
        port: int,
        settings: Callable[[int], Mapping[str, str]],
        events: Events,
    ) -> None:
        """Create a sink's tables, and race the backlog into it."""
        with fresh_lane(self.source, self.session.broker.address, "pgoutput") as lane:
            init = Walferry(settings=settings(port), arguments=["init"])
            child = Child(init.command(lane), lane.folder)
            if await asyncio.to_thread(child.wait, _TIMEOUT_S):
                raise RaceFailed(f"cdc init failed: {child.last_words()}")
            await self.source.drop(lane.slot)

        async def race(near_port: int) -> Run:
            relay = Walferry(settings=settings(near_port), markers=0)
            return await self._from_slot(relay, destination, events, self.source.port)

        await self.compare(name, race, port)

    async def slot(self, events: Events, port: int) -> Run:
        return await self._from_slot(Walferry(), self.session.broker, events, port)

    async def polling(self, events: Events, port: int) -> Run:
        source, broker = self.source, self.session.broker
        with fresh_lane(source, broker.address, POLLING) as lane:
            async with source.slot(lane.slot, POLLING):
                await source.append(events)
                await source.execute("VACUUM ANALYZE public.outbox")
                return await _catch_up(Walferry(), _through(lane, port), broker, events)

    async def resnapshot(self, events: Events, port: int) -> Run:
        command = Walferry(arguments=["resnapshot", "--yes"])
        async with outage(self.source, self.session.broker, events) as staged:
            lane, ends = _through(staged.lane, port), staged.ends
            return await whole_command(command, lane, ends, events.count, exits=True)

    async def _from_slot(
        self, relay: Walferry, destination: Broker, events: Events, port: int
    ) -> Run:
        with fresh_lane(self.source, self.session.broker.address, "pgoutput") as lane:
            async with self.source.copied_slot(lane.slot, of=TEMPLATE):
                return await _catch_up(relay, _through(lane, port), destination, events)

    def _summarize(self, name: str, found: Mapping[int, list[Run]]) -> None:
        warm = {ms: [warmed(run, _WARM_UP) for run in found[ms]] for ms in found}
        for ms, runs in found.items():
            self.table.add(
                name,
                str(ms),
                f"{runs[0].events:,}",
                around(spread([run.rate for run in warm[ms]])),
                around(spread([_first_event_s(run) for run in runs])),
                around(spread([run.seconds for run in runs])),
                mebibytes(max(run.rss_peak_bytes for run in runs)),
            )
            if ms:
                self.session.report.target(
                    f"{name}: rate at {ms} ms / loopback",
                    ratio(warm[ms], warm[0], "rate"),
                    least=_LEAST_RATIO,
                )


@asynccontextmanager
async def _delayed(port: int, round_trip_ms: int) -> AsyncIterator[int]:
    """Provide a port that leads to another with this round trip."""
    if not round_trip_ms:
        yield port
        return
    with PortLease() as lease:
        async with link(lease.port, port, round_trip_ms / 1000):
            yield lease.port


async def _catch_up(
    relay: Walferry, lane: Lane, destination: Broker, events: Events
) -> Run:
    topics = events.topics(lane.prefix)
    async with destination.topics(topics, partitions=PARTITIONS) as ends:
        return await whole_command(relay, lane, ends, events.count, exits=False)


def _through(lane: Lane, port: int) -> Lane:
    return replace(lane, dsn=make_conninfo(lane.dsn, port=port))


def _first_event_s(run: Run) -> float:
    return next(point.seconds for point in run.points if point.events)
