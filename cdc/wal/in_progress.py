"""Turns the transactions that pgoutput streams before their commit into ordinary ones.

When open transactions outgrow ``logical_decoding_work_mem``, the server sends the
largest in *blocks*, from Stream Start to Stream Stop. Blocks alternate with whole
transactions, until a Stream Commit or Stream Abort. :class:`Demultiplexer` separates
them. Its caller keeps the blocks, and at the commit passes them through
:func:`as_ordinary`, so the decoder sees only protocol version 1.

Two behaviours of the server shape this module:

- **A rolled-back savepoint does not always get a Stream Abort.** The server sends one
  only if the subtransaction had changes in memory at the end of a block
  (``ReorderBufferTruncateTXN``). That is not so after reading a large spill file. These
  messages are therefore not used: at the commit, the caller asks the server which of
  the :func:`subtransactions` were rolled back.
- **A row has the layout of the last Relation message on the wire,** even one of a
  rolled-back savepoint (``maybe_send_schema``). Relation and Type messages are thus
  never dropped from a committed transaction. Holding them back reorders them, so any
  that has been superseded meanwhile is followed by the newest.

A keepalive is passed on at once, even inside a block. Its position is never beyond the
start of a commit that is still to come, and after a reconnect the server sends each
such transaction from its beginning.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from operator import itemgetter
from typing import TYPE_CHECKING, Final, TypeAlias

from cdc.errors import DecodeError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from cdc.wal.frames import Frame

OPTIONS: Final = {"proto_version": "2", "streaming": "on"}
"""The START_REPLICATION options that turn streaming on, from Postgres 14."""

_START, _STOP, _COMMIT, _ABORT, _RELATION, _TYPE, _ORIGIN = b"SEcARYO"
_CONTROL: Final = frozenset({_START, _STOP, _COMMIT, _ABORT})
_NOTABLE: Final = _CONTROL | {_RELATION}
_CHANGES: Final = frozenset(b"IUDTM")
_IN_BLOCK: Final = _CHANGES | {_RELATION, _TYPE, _ORIGIN}
_STREAM_START: Final = struct.Struct("!xI?")
_STREAM_COMMIT: Final = struct.Struct("!xIxQQq")
_STREAM_ABORT: Final = struct.Struct("!xII")
_ORDINARY_BEGIN: Final = struct.Struct("!cQqI")
_ORDINARY_COMMIT: Final = struct.Struct("!cxQQq")
_first: Final = itemgetter(0)


@dataclass(frozen=True, slots=True)
class Uncommitted:
    """pgoutput messages that the caller must buffer until transaction ``xid`` ends."""

    xid: int
    messages: list[bytes]


@dataclass(frozen=True, slots=True)
class Committed:
    """Tells the caller that a transaction whose messages it buffered has committed.

    Attributes:
        xid: the transaction's id.
        begin: the pgoutput Begin message, to be decoded before the buffered messages.
        end: the messages to be decoded after the buffered messages, ending with Commit.

    """

    xid: int
    begin: bytes
    end: list[bytes]


@dataclass(frozen=True, slots=True)
class Aborted:
    """Tells the caller to discard the buffered messages of an aborted transaction."""

    xid: int


Part: TypeAlias = "list[Frame] | Uncommitted | Committed | Aborted"
"""A list holds frames that the relay can use as they are."""


class Demultiplexer:
    """Separates uncommitted changes from the rest of a replication stream.

    Postgres can send a large transaction in pieces before it commits, interleaved with
    other transactions. The relay must hold those pieces back until the commit.

    Each replication connection needs its own instance.
    """

    def __init__(self) -> None:
        self._block_xid: int | None = None
        # Relation messages by oid: each open transaction's last, and the last of all.
        self._open: dict[int, dict[bytes, bytes]] = {}
        self._newest: dict[bytes, bytes] = {}

    @property
    def is_in_block(self) -> bool:
        """Whether a Stream Start has arrived, but its Stream Stop has not.

        The changes between these two messages may still be rolled back.
        """
        return self._block_xid is not None

    def split(self, frames: list[Frame]) -> Iterator[Part]:
        """Separate the frames of in-progress transactions from ordinary frames.

        Ordinary frames are yielded as lists. An in-progress transaction's messages are
        yielded as Uncommitted objects, and its end as Committed or Aborted. Everything
        is yielded in stream order.

        Raises DecodeError if a message of a streamed transaction is malformed or out of
        sequence.
        """
        if not all(frames):
            raise DecodeError("pgoutput: empty message at offset 0")
        if self._block_xid is None and _NOTABLE.isdisjoint(map(_first, frames)):
            yield frames
            return
        start = 0
        for index, frame in enumerate(frames):
            if frame[0] not in _NOTABLE or not isinstance(frame, bytes):
                continue
            if frame[0] == _RELATION:
                self._note_relation(frame)
                continue
            yield from self._content(frames[start:index])
            start = index + 1
            try:
                yield from self._control(frame)
            except struct.error as exc:
                raise DecodeError(
                    f"pgoutput {chr(frame[0])!r}: cut off or garbled,"
                    f" {len(frame)} bytes"
                ) from exc
        yield from self._content(frames[start:])

    def _content(self, frames: list[Frame]) -> Iterator[Part]:
        """Yield ``frames``, wrapping an open transaction's messages in Uncommitted.

        All other frames are yielded as a plain list. That includes keepalives, which
        belong to no transaction.

        The caller must already have split the stream at the pgoutput messages Stream
        Start, Stop, Commit and Abort, and must not pass those messages.
        """
        if self._block_xid is not None:
            messages = [frame for frame in frames if isinstance(frame, bytes)]
            if unexpected := set(map(_first, messages)) - _IN_BLOCK:
                raise _out_of_sequence(min(unexpected), self._block_xid)
            if messages:
                yield Uncommitted(self._block_xid, messages)
            frames = [frame for frame in frames if not isinstance(frame, bytes)]
        if frames:
            yield frames

    def _note_relation(self, message: bytes) -> None:
        if self._block_xid is not None:
            message = _without_xid(message)
            self._open[self._block_xid][message[1:5]] = message
        if self._open:
            self._newest[message[1:5]] = message

    def _control(self, message: bytes) -> Iterator[Part]:
        tag = message[0]
        if self.is_in_block != (tag == _STOP):
            raise _out_of_sequence(tag, self._block_xid)
        if tag == _STOP:
            self._block_xid = None
        elif tag == _START:
            xid, is_first = _STREAM_START.unpack(message)
            if is_first == (xid in self._open):
                raise _out_of_sequence(tag, xid)
            self._open.setdefault(xid, {})
            self._block_xid = xid
        elif tag == _COMMIT:
            yield self._commit(message)
        else:
            xid, aborted_xid = _STREAM_ABORT.unpack(message)
            # Postgres 18 also aborts transactions of which it has sent nothing.
            if xid == aborted_xid and self._open.pop(xid, None) is not None:
                yield Aborted(xid)
            yield [message]  # the decoder counts it
        if not self._open:
            self._newest.clear()

    def _commit(self, message: bytes) -> Committed:
        xid, commit_lsn, end_lsn, committed_at = _STREAM_COMMIT.unpack(message)
        if xid not in self._open:
            raise _out_of_sequence(_COMMIT, xid)
        newer_relations = [
            self._newest[oid]
            for oid, relation in self._open.pop(xid).items()
            if relation != self._newest[oid]
        ]
        begin = _ORDINARY_BEGIN.pack(b"B", commit_lsn, committed_at, xid)
        commit = _ORDINARY_COMMIT.pack(b"C", commit_lsn, end_lsn, committed_at)
        return Committed(xid, begin, [*newer_relations, commit])


def subtransactions(xid: int, messages: list[bytes]) -> set[int]:
    """Return the subtransactions of ``xid`` that have changes among these messages."""
    writers = {message[1:5] for message in messages if message[0] in _CHANGES}
    return set(map(int.from_bytes, writers)) - {xid}


def as_ordinary(messages: list[bytes], rolled_back: Collection[int]) -> list[Frame]:
    """Convert messages that Postgres sent before the commit to the ordinary format.

    pgoutput adds an xid to the messages of a transaction that is still open. Removing
    the xid gives the format of protocol version 1.

    ``rolled_back`` holds the xids of aborted subtransactions, whose changes are
    dropped.
    """
    if rolled_back:
        undone = {xid.to_bytes(4) for xid in rolled_back}
        messages = [
            message
            for message in messages
            if message[0] not in _CHANGES or message[1:5] not in undone
        ]
    return list(map(_without_xid, messages))


def _without_xid(message: bytes) -> bytes:
    """Remove the xid that follows the type byte in a streamed transaction's message.

    An Origin message has none, and is returned unchanged.
    """
    if message[0] == _ORIGIN:
        return message
    # Joining two slices would copy a large row twice.
    return message.replace(message[:5], message[:1], 1)


def _out_of_sequence(tag: int, xid: int | None) -> DecodeError:
    place = "outside of a block" if xid is None else f"in streamed transaction {xid}"
    return DecodeError(f"pgoutput {chr(tag)!r}: out of sequence {place}")
