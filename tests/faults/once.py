"""Relays that die at named steps, and a check that each event is in the log once."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Self

from tests.faults.load import MixedLoad
from tests.faults.stage import Stage
from tests.servers.kafka import Topics
from tests.servers.kafka_log import LogRecord, TopicLog
from tests.servers.kafka_network import (
    ADD_PARTITIONS,
    END_TRANSACTION,
    FETCH,
    INIT_PRODUCER_ID,
    PRODUCE,
    Kind,
)
from tests.waiting import eventually

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from contextlib import AbstractContextManager

    from tests.relays.process import RelayProcess
    from tests.servers.kafka_network import Held, KafkaNetwork
    from tests.servers.postgres import Source

TAKES_OVER = "takes over"
BEGINS_FENCE = "begins the fence"
ENDS_FENCE = "ends the fence"
READS_BACK = "reads back"
SENDS = "sends events"
STORES = "stores a position behind them"
STEPS = (TAKES_OVER, BEGINS_FENCE, ENDS_FENCE, READS_BACK, SENDS, STORES)
"""What a start does, in this order."""

PARTITIONS = 6
_AROUND = 5
_LAST_EVENTS = 200
_CAUGHT_UP_S = 60.0


class Scene:
    """An outbox under load, one relay after the other, and the log that they leave.

    Args:
        stage: its Kafka is the network.
        network: between the relays and the cluster.
        log: of the stage's topic, read past the network.

    """

    def __init__(self, stage: Stage, network: KafkaNetwork, log: TopicLog) -> None:
        self.stage = stage
        self.network = network
        self.load = MixedLoad(stage.source.dsn)
        self._audit = Audit(self.load, log)
        self._has_enough = asyncio.Event()
        self._relays = AsyncExitStack()
        self._settings = {
            "CDC_NAME": stage.topic,
            "CDC_KAFKA__STATE_TOPIC": f"{stage.topic}.positions",
        }
        relay, events = f"walferry-{stage.topic}", Kind(PRODUCE, stage.topic)
        self._kinds = {
            TAKES_OVER: [Kind(INIT_PRODUCER_ID, relay)],
            BEGINS_FENCE: [Kind(ADD_PARTITIONS, relay)],
            ENDS_FENCE: [Kind(END_TRANSACTION, relay)],
            READS_BACK: [Kind(FETCH, stage.topic)],
            SENDS: [events],
            STORES: [events, Kind(PRODUCE, f"{stage.topic}.positions")],
        }

    async def __aenter__(self) -> Self:
        self._writing = asyncio.create_task(self._write())
        return self

    async def __aexit__(self, *_exc: object) -> None:
        self._has_enough.set()
        await self._relays.aclose()
        await self._writing

    async def _write(self) -> None:
        async with self.load.running():
            await self._has_enough.wait()

    async def start(self, **settings: str) -> RelayProcess:
        """Start a relay beside those that run, and do not wait for it."""
        relay = self.stage.relay(**(self._settings | settings))
        return await self._relays.enter_async_context(relay)

    def holding(self, step: str) -> AbstractContextManager[Held]:
        """Hold what relays send at a step while the block runs."""
        return self.network.holding(*self._kinds[step])

    async def killed_at(self, step: str, **settings: str) -> Held:
        """Start a relay and kill it at a step; see :meth:`kill_at`."""
        with self.holding(step) as held:
            relay = await self.start(**settings)
            await held.reached()
            await relay.kill()
        return held

    async def kill_at(self, step: str, relay: RelayProcess) -> Held:
        """Kill a relay as it begins a step.

        Returns the request with which it did. That one has not arrived yet.
        """
        with self.holding(step) as held:
            await held.reached()
            await relay.kill()
        return held

    async def nothing_twice(self) -> None:
        """Raise LogFault for what is wrong so far; more may be on its way."""
        await self._audit.read()

    async def topic_made_again(self) -> None:
        """Delete the topic and make it anew: what was in it need not come again."""
        await self._audit.read()
        await self.stage.topics.create_again(self.stage.topic, partitions=PARTITIONS)
        self.load.uncertain.update(self.load.committed)
        self.load.committed.clear()
        self._audit.begin_again()

    async def ends_well(self, **settings: str) -> None:
        """Start the last relay; each event that is committed by then arrives once.

        Raises LogFault, with the log around it, for one that does not.
        """
        relay = await self.start(**settings)
        await relay.streaming()
        await self.load.grown_by(_LAST_EVENTS)
        self._has_enough.set()
        await self._writing
        await eventually(
            self._audit.has_everything, _CAUGHT_UP_S, what="every event arrives"
        )
        assert await relay.stop() == 0
        await self._audit.has_everything()


@asynccontextmanager
async def scene_on(
    source: Source, network: KafkaNetwork, kafka: str, topic: str, *, replicas: int = 1
) -> AsyncIterator[Scene]:
    """Set a scene: the relays' way to Kafka is the network, ours is not."""
    # So long a frozen relay keeps the slot from its successor.
    await source.execute(
        f'ALTER DATABASE "{source.database}" SET wal_sender_timeout = 2000'
    )
    async with (
        network,
        Topics(kafka, topic, replicas=replicas) as topics,
        TopicLog(kafka, topic) as log,
    ):
        stage = Stage(
            source=source, kafka=network.bootstrap_servers, topics=topics, topic=topic
        )
        await stage.set()
        async with Scene(stage, network, log) as scene:
            yield scene


class Audit:
    """Holds the log against what was committed."""

    def __init__(self, load: MixedLoad, log: TopicLog) -> None:
        self._load = load
        self._log = log
        self.begin_again()

    def begin_again(self) -> None:
        """Read from the beginning of a log that was made anew.

        What some partitions of the old one had taken comes again where a transaction
        was not whole there, and so behind later events.
        """
        self._log.begin_again()
        self._older = set(self._load.uncertain)
        self._count = 0
        self._places: dict[str, LogRecord] = {}
        self._latest: dict[tuple[int, bytes | None], LogRecord] = {}

    async def read(self) -> None:
        """Read on; raise LogFault for a repeat, and for what is out of order."""
        records = await self._log.read()
        for record in records[self._count :]:
            if record.event_id:
                self._take(record)
        self._count = len(records)

    async def has_everything(self) -> bool:
        """Read on, and tell whether each committed event is there."""
        await self.read()
        missing = self._load.committed.keys() - self._places.keys()
        assert not missing, f"{len(missing)} of {len(self._load.committed)} missing"
        return True

    def _take(self, record: LogRecord) -> None:
        """Take the next record of a partition."""
        event_id = record.event_id
        known = self._load.committed, self._load.uncertain
        if not any(event_id in ids for ids in known):
            self._fail("was never committed", record)
        if event_id in self._places:
            self._fail("stands in the log twice", self._places[event_id], record)
        self._places[event_id] = record
        if event_id in self._older:
            return
        # Keys move when partitions are added: order is that of one partition.
        place = record.partition, record.key
        before = self._latest.get(place)
        if before and int(before.value or b"") >= int(record.value or b""):
            self._fail("comes after a later one of its key", before, record)
        self._latest[place] = record

    def _fail(self, what: str, *records: LogRecord) -> None:
        lines = [f"event {records[-1].event_id} {what}"]
        for found in records:
            lines += [
                f"{'>' if record is found else ' '} {record}"
                for record in self._log.records
                if record.partition == found.partition
                and abs(record.offset - found.offset) <= _AROUND
            ]
            lines.append("")
        raise LogFault("\n".join(lines))


class LogFault(Exception):
    """What no waiting mends."""
