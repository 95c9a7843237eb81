"""Kills relays at named steps, and checks that each event is in the log only once."""

import asyncio
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager
from typing import Self
lazy from collections.abc import AsyncIterator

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
    Held,
    KafkaNetwork,
    Kind,
)
from tests.waiting import eventually
lazy from tests.relays.process import RelayProcess
lazy from tests.servers.postgres import Source

TAKES_OVER = "takes over"
BEGINS_FENCE = "begins the fence"
ENDS_FENCE = "ends the fence"
READS_BACK = "reads back"
SENDS = "sends events"
STORES = "stores a position behind them"
STEPS = (TAKES_OVER, BEGINS_FENCE, ENDS_FENCE, READS_BACK, SENDS, STORES)
"""The requests that a starting relay sends, in order."""

PARTITIONS = 6
_AROUND = 5
_LAST_EVENTS = 200
_CAUGHT_UP_S = 60.0


class Scene:
    """An outbox under load, a succession of relays, and the log that they write.

    Args:
        stage: reaches Kafka through ``network``.
        network: the proxy between the relays and the cluster.
        log: the stage's topic, read without the proxy.

    """

    def __init__(self, stage: Stage, network: KafkaNetwork, log: TopicLog) -> None:
        self.stage = stage
        self.network = network
        self.load = MixedLoad(stage.source.dsn)
        self._audit = Audit(self.load, log)
        self._has_enough = asyncio.Event()
        self._relays = AsyncExitStack()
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
        """Start another relay, without waiting for it."""
        relay = self.stage.process(**settings)
        return await self._relays.enter_async_context(relay)

    def holding(self, step: str) -> AbstractContextManager[Held]:
        """Hold back the relays' requests of one step during the block."""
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

        Returns the step's request, which has not reached the broker yet.
        """
        with self.holding(step) as held:
            await held.reached()
            await relay.kill()
        return held

    async def nothing_twice(self) -> None:
        """Check the log so far, and raise LogFault for any violation."""
        await self._audit.read()

    async def topic_made_again(self) -> None:
        """Recreate the topic; the events that it held need not be resent."""
        await self._audit.read()
        await self.stage.topics.create_again(self.stage.topic, partitions=PARTITIONS)
        self.load.uncertain.update(self.load.committed)
        self.load.committed.clear()
        self._audit.begin_again()

    async def ends_well(self, **settings: str) -> None:
        """Start a last relay, and check that every committed event arrives once.

        Otherwise raises LogFault, which shows the surrounding records.
        """
        relay = await self.start(**settings)
        await relay.streaming()
        await self.completes(relay)

    async def completes(self, relay: RelayProcess) -> None:
        """End the load, and check that a running relay delivers the rest of it."""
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
    """Set up a scene in which only the relays reach Kafka through the proxy."""
    async with (
        network,
        Topics(kafka, topic, replicas=replicas) as topics,
        TopicLog(kafka, topic) as log,
    ):
        stage = Stage(
            source=source, kafka=network.bootstrap_servers, topics=topics, topic=topic
        )
        stage.overrides = {
            "CDC_NAME": topic,
            "CDC_KAFKA__STATE_TOPIC": f"{topic}.positions",
        }
        await stage.set()
        async with Scene(stage, network, log) as scene:
            yield scene


class Audit:
    """Compares the log with what was committed."""

    def __init__(self, load: MixedLoad, log: TopicLog) -> None:
        self._load = load
        self._log = log
        self.begin_again()

    def begin_again(self) -> None:
        """Start over after the topic was recreated.

        A transaction that was incomplete in the old topic is resent in full, so some of
        its events may follow later ones.
        """
        self._log.begin_again()
        self._older = set(self._load.uncertain)
        self._count = 0
        self._places: dict[str, LogRecord] = {}
        self._latest: dict[tuple[int, bytes | None], LogRecord] = {}

    async def read(self) -> None:
        """Read new records; raise LogFault for a duplicate or for wrong order."""
        records = await self._log.read()
        for record in records[self._count :]:
            if record.event_id:
                self._take(record)
        self._count = len(records)

    async def has_everything(self) -> bool:
        """Read new records; return whether every committed event has arrived."""
        await self.read()
        missing = self._load.committed.keys() - self._places.keys()
        assert not missing, f"{len(missing)} of {len(self._load.committed)} missing"
        return True

    def _take(self, record: LogRecord) -> None:
        """Check the next record of a partition."""
        event_id = record.event_id
        known = self._load.committed, self._load.uncertain
        if not any(event_id in ids for ids in known):
            self._fail("was never committed", record)
        if event_id in self._places:
            self._fail("stands in the log twice", self._places[event_id], record)
        self._places[event_id] = record
        if event_id in self._older:
            return
        # Adding partitions moves keys, so order is checked per partition.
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
    """A violation that further waiting cannot fix."""
