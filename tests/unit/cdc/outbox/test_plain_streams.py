"""The compiled core and the Python mapper are equivalent.

Both get the same frames in the same chunks. Their output, requests and errors must
match byte for byte.
"""

import json
import random
from typing import Any, NamedTuple, cast
lazy from collections.abc import Callable, Iterator, Sequence

import pytest

from cdc.errors import CdcError
from cdc.outbox import DEFAULT_TOPIC, Columns, EventMapping, Template
from cdc.outbox import event_builder as row
from cdc.relay.assembler import Assembler, Decoder
from cdc.sources.slot.streaming.relations import RelationCache
from cdc.wal import pgoutput, wal2json
from cdc.wal.frames import Frame, Keepalive
from tests.unit.cdc.outbox.plain_parts import (
    BYTEA,
    NAMES,
    TEXT,
    boundaries,
    compiled,
)
from tests.unit.cdc.relay.parts import OUTBOX_OID, facts
from tests.unit.cdc.wal import messages
from walferry_base.lsn import Lsn
lazy from cdc.wal.changes import Relation

DECODERS: dict[str, Callable[[], Decoder]] = {
    "pgoutput": pgoutput.Decoder,
    "wal2json": wal2json.Decoder,
}
NOW_US = 1_800_000_000_123_456
FOREIGN_OID = OUTBOX_OID + 1


class Layout(NamedTuple):
    """A table's relation message, and the ingredients of its rows."""

    names: list[str]
    types: list[int]


COLUMNS = [
    Columns(),
    Columns(),
    Columns(partition_key=("tenant",)),
    Columns(headers=("extra",)),
    Columns(type=()),
    Columns(key=(), headers=("extra",)),
    Columns(key=("type",), payload=("extra",)),
]
TOPICS = [DEFAULT_TOPIC, "orders", "{type}", "{type}.{aggregatetype}"]
RAW = [("payload",), ("aggregateid", "tenant"), ("id",), ("type", "aggregatetype")]
FURTHER = [(), (), (("tenant", Template.parse("{tenant}")),)]
KEEPALIVE = Keepalive(Lsn(5), 0, reply_requested=False)
ODDITIES: dict[str, list[Frame]] = {
    "pgoutput": [
        KEEPALIVE,
        b"Y\0\0\0\x05public\0kind\0",
        b"I",
        b"",
        b"I\0\0\0\x05",
        messages.relation(FOREIGN_OID, "public", "noise", [("n", TEXT)]),
        messages.insert(FOREIGN_OID, ["1"]),
        messages.insert(OUTBOX_OID, ["1"]),
    ],
    "wal2json": [
        KEEPALIVE,
        b"{",
        b"",
        b'{"action":"M"}',
        b'{"action":"I","xid":1}',
        messages.json_insert("public", "outbox", [("id", TEXT, '"1"')]),
    ],
}
TEXTS = ['{"say": "\\"hi\\""}', "a\tb\nc\\d/e\b\f\r", "für 😀", "\x7f"]


class Streams:
    """Generates streams of mostly plain rows, since a rejected row ends a stream.

    It uses seeds, because Hypothesis prefers streams that are too short to be useful.
    """

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)  # noqa: S311 - nothing secret
        self._wildness = self._random.choice([0.0, 0.0, 0.005, 0.05])

    def mapping(self) -> EventMapping:
        return EventMapping(
            columns=self._random.choice(COLUMNS),
            topic=Template.parse(self._random.choice(TOPICS)),
            record_headers=self._random.choice(FURTHER),
            epoch=3,
        )

    def limit(self, most: int) -> int:
        return self._random.randint(1, most)

    def stream(self, plugin: str) -> list[Frame]:
        """Generate one table's transactions, with layout changes and oddities."""
        frames: list[Frame] = []
        layout: Layout | None = None
        for number in range(self._random.randint(1, 6)):
            at = 1000 * (number + 1)
            begin, commit = boundaries(plugin, at, number + 1)
            if self._random.random() < 0.1:
                frames += from_origin(plugin, begin)
            else:
                frames.append(self._mutated(begin))
            if layout is None or self._random.random() < 0.2:
                layout = self._layout()
                if plugin == "pgoutput":
                    frames.append(described(layout))
            rows = range(self._random.randint(0, 12))
            frames += [self._mutated(self._row(plugin, layout)) for _ in rows]
            frames.append(self._mutated(commit))
            if self._random.random() < 0.05:
                frames.append(Keepalive(Lsn(at + 50), 0, reply_requested=False))
        if self._random.random() < 0.3:
            at = self._random.randint(0, len(frames))
            frames.insert(at, self._random.choice(ODDITIES[plugin]))
        return frames

    def _layout(self) -> Layout:
        names = self._random.sample(NAMES, len(NAMES))
        raw = self._random.choice([*[()] * 6, *RAW])
        return Layout(names, [BYTEA if name in raw else TEXT for name in names])

    def _row(self, plugin: str, layout: Layout) -> bytes:
        columns = list(zip(*layout, strict=True))
        cells = [self._cell(*column) for column in columns]
        if plugin == "pgoutput":
            return messages.insert(OUTBOX_OID, cells)
        values = [
            self._json(cell, type_oid)
            for cell, (_, type_oid) in zip(cells, columns, strict=True)
        ]
        told = [(*column, value) for column, value in zip(columns, values, strict=True)]
        return messages.json_insert("public", "outbox", told)

    def _cell(self, name: str, type_oid: int) -> messages.Cell:
        if self._random.random() < self._wildness:
            return self._random.choice([None, "", "ä", "x" * 300, "\x01"])
        if name == "tenant" and self._random.random() < 0.3:
            return None
        if name == "extra":
            return '{"h": 1}' if self._random.random() < 0.1 else None
        if type_oid == BYTEA:
            return "\\x61"
        if name in ("type", "aggregatetype"):
            return self._random.choice("ab")
        return self._random.choice(["c" * self._random.randint(1, 90), *TEXTS])

    def _json(self, cell: messages.Cell, type_oid: int) -> str:
        if self._random.random() < self._wildness:
            return self._random.choice(["true", "0", "17", "-1", "1.50", "1" * 30])
        if cell is not None and type_oid == BYTEA:
            cell = cell.removeprefix("\\x")
        return json.dumps(cell, ensure_ascii=self._random.random() < self._wildness)

    def _mutated(self, frame: bytes) -> bytes:
        """Return the frame, or occasionally a corrupted or truncated copy."""
        at = self._random.randrange(len(frame))
        if (
            self._random.random() >= self._wildness
            # An unknown table would need a catalog lookup, and this test has no server.
            or frame.find(b'"schema"') <= at < frame.find(b'"columns"')
        ):
            return frame
        rest = bytes([self._random.randrange(256)]) + frame[at + 1 :]
        return frame[:at] + self._random.choice([rest, b""])


def from_origin(plugin: str, begin: bytes) -> list[Frame]:
    """Return the BEGIN of a transaction that has a replication origin."""
    if plugin == "pgoutput":
        return [begin, b"O\0\0\0\0\0\0\0\0name\0"]
    return [begin.replace(b'"origin":0', b'"origin":1')]


def described(layout: Layout) -> bytes:
    columns = list(zip(*layout, strict=True))
    return messages.relation(OUTBOX_OID, "public", "outbox", columns)


def chunks(frames: Sequence[Frame], size: int) -> Iterator[Sequence[Frame]]:
    for first in range(0, len(frames), size):
        yield frames[first : first + size]


def found(relations: RelationCache, unknown: Relation) -> None:
    """Run a lookup that never blocks, since pgoutput identifies tables by oid."""
    with pytest.raises(StopIteration):
        relations.find(unknown).send(None)


class Player(NamedTuple):
    """Feeds streams to an assembler, in chunks."""

    decoder: Callable[[], Decoder]
    mapping: EventMapping
    chunk: int
    room: int

    def story(self, frames: Sequence[Frame], *, quickly: bool) -> list[object]:
        """Return the assembler's batches, lookups and errors, in order."""

        async def covered(_table: object) -> None:
            return

        relations = RelationCache(self.mapping, facts(), cast("Any", None), covered)
        subject = Assembler(self.decoder(), relations, batch_bytes=self.room)
        told: list[object] = []
        with pytest.MonkeyPatch.context() as patch:
            if not quickly:
                patch.setattr(row, "Plan", None)
            try:
                for part in chunks(frames, self.chunk):
                    told += played(subject, relations, iter(part))
            except CdcError as exc:
                told.append(str(exc))
        return [*told, flushed(subject), subject.skipped, subject.ignored]


def played(
    subject: Assembler, relations: RelationCache, rest: Iterator[Frame]
) -> Iterator[object]:
    while True:
        unknown = subject.take(rest, now_us=NOW_US)
        if unknown is not None:
            yield unknown.name
            found(relations, unknown)
        elif subject.is_full:
            yield flushed(subject) if subject.has_output else "not yet"
        else:
            yield subject.position
            return


def flushed(subject: Assembler) -> list[object]:
    batch = subject.flush()
    return [[type(event) for event in batch.events], batch, subject.transaction]


@compiled
@pytest.mark.parametrize("plugin", DECODERS)
@pytest.mark.parametrize("block", range(5))
def test_c_and_python_agree_on_any_stream(plugin: str, block: int) -> None:
    for seed in range(100 * block, 100 * block + 100):
        streams = Streams(seed)
        mapping, chunk, room = streams.mapping(), streams.limit(40), streams.limit(9000)
        player = Player(DECODERS[plugin], mapping, chunk=chunk, room=room)
        frames = streams.stream(plugin)

        quickly = player.story(frames, quickly=True)

        assert quickly == player.story(frames, quickly=False), f"seed {seed}"
