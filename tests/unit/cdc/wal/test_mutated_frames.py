"""A corrupted frame yields a keepalive, a change or a DecodeError, and nothing else.

For a long run, run this file alone with ``FRAMES=1000000 SEED=1`` in the environment.
The frames are divided among the captures.
"""

import os
import re
from random import Random

import pytest

from cdc.errors import DecodeError
from cdc.wal import frames
from cdc.wal.changes import Begin, Commit, Insert, Relation, Skipped
from cdc.wal.frames import Keepalive
from tests.data.capture import CAPTURES, captured, captured_frames
from tests.unit.cdc.wal.test_captured import decoder_of

FRAMES = int(os.environ.get("FRAMES", "6000"))
SEED = int(os.environ.get("SEED", "20261201"))
CHANGES = (Begin, Commit, Insert, Relation, Skipped)
# Approximately matches a JSON value or member name.
TOKEN = re.compile(rb'"[^"\\]*"|-?[0-9][0-9.]*|null|true|false|\[\]')
# Larger frames add no coverage, and would take most of the time.
LARGEST = 4000
HEADER = 25
LENGTHS = (b"\0\0\0\0", b"\xff\xff\xff\xff", b"\x7f\xff\xff\xff", b"\0\0\0\x01")
# Valid JSON fragments get past the parser, and reach the code that reads rows.
FRAGMENTS = (
    b"null true false 0 -0 -1 1.5 1e400 4294967296 18446744073709551616 NaN"
    b' "" "\\x" "x" "\\ud83d" [] {} [[]] [null] {"value":1} {"name":"n"}'
    b' "B" "C" "I" "U" "D" "T" "M" "0/0" "0/1" "action" "columns" "value" "typeoid"'
).split()
FRAGMENTS += [b"9" * 400, b"[" * 1010 + b"]" * 1010]


def damaged(frame: bytes, other: bytes, random: Random) -> bytes:
    """Corrupt a frame a few times: flip, cut, insert, splice or write a bad length."""
    data = bytearray(frame)
    # Usually spare the short frame header, so that the payload gets corrupted.
    first = random.choice((0, HEADER, HEADER, HEADER))
    for _ in range(random.choice((1, 1, 1, 2, 5))):
        at = random.randint(min(first, len(data)), len(data))
        match random.randrange(6):
            case 0 if at < len(data):
                data[at] ^= 1 << random.randrange(8)
            case 1:
                del data[at:]
            case 2:
                data[at:at] = random.randbytes(random.randrange(1, 9))
            case 3:
                data[at : at + random.randrange(8)] = b""
            case 4:
                data[at:] = other[random.randrange(len(other) + 1) :]
            case _:
                data[at : at + 4] = random.choice(LENGTHS)
    return bytes(data)


def retold(frame: bytes, random: Random) -> bytes:
    """Replace a few values or member names with other valid JSON."""
    text = frame[HEADER:]
    for _ in range(random.choice((1, 1, 2, 4))):
        tokens = list(TOKEN.finditer(text))
        if not tokens:
            break
        token = random.choice(tokens)
        text = text[: token.start()] + random.choice(FRAGMENTS) + text[token.end() :]
    return frame[:HEADER] + text


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("plugin", "major"), CAPTURES)
def test_corrupted_frame_decodes_or_raises_decode_error(
    plugin: str, major: str
) -> None:
    random = Random(SEED)  # noqa: S311 - repeatable by its seed
    whole = [f for f in captured_frames(plugin, major) if len(f) < LARGEST]
    is_json = plugin == "wal2json"
    count = FRAMES // len(CAPTURES)
    refused = 0
    decoder = decoder_of(plugin)
    for number in range(count):
        if number % 500 == 0:
            # Use a fresh decoder that knows every table: a corrupted relation message
            # would persist.
            decoder = decoder_of(plugin)
            for message in captured(plugin, major):
                decoder.decode(message)
        frame = random.choice(whole)
        if is_json and random.random() < 0.5:
            frame = retold(frame, random)
        else:
            frame = damaged(frame, random.choice(whole), random)
        try:
            parsed = frames.parse(frame)
            if isinstance(parsed, Keepalive):
                continue
            change = decoder.decode(parsed)
        except DecodeError:
            refused += 1
        else:
            assert isinstance(change, CHANGES), frame

    assert 0 < refused < count
