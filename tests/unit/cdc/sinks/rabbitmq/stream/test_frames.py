"""Frames of the stream protocol, byte for byte."""

import struct

from cdc.sinks.rabbitmq.stream.frames import (
    OVERHEAD,
    Command,
    confirmed,
    data,
    first_error,
    frame,
    pairs,
    publishing,
    request_frame,
    text,
    whole_frames,
)


def test_only_requests_have_a_correlation_id() -> None:
    assert frame(Command.HEARTBEAT) == bytes.fromhex("00000004 0017 0001")
    asked = request_frame(Command.OPEN, 7, text("/"))
    assert asked == bytes.fromhex("0000000b 0015 0001 00000007 0001 2f")
    assert pairs({"a": "b"}) == bytes.fromhex("00000001 0001 61 0001 62")
    assert data(b"x") == bytes.fromhex("00000001 78")


def test_partial_frame_stays_in_the_buffer() -> None:
    first, second = frame(Command.HEARTBEAT), frame(Command.CONFIRM, b"abc")
    buffer = bytearray(first + second + second[:-1])

    found = list(whole_frames(buffer))

    assert found == [(Command.HEARTBEAT, b""), (Command.CONFIRM, b"abc")]
    assert buffer == second[:-1]
    assert list(whole_frames(buffer)) == []


def test_messages_are_packed_into_the_fewest_frames() -> None:
    messages = [(number, b"x" * 88) for number in range(5)]  # 100 bytes each

    sent = bytearray(publishing(3, messages, OVERHEAD + 200))

    frames = list(whole_frames(sent))
    assert [command for command, _ in frames] == [Command.PUBLISH] * 3
    assert [struct.unpack_from(">BI", one) for _, one in frames] == [
        (3, 2),
        (3, 2),
        (3, 1),
    ]
    assert struct.unpack_from(">QI", frames[1][1], 5) == (2, 88)
    assert all(len(one) + 8 <= OVERHEAD + 200 for _, one in frames)


def test_confirmations_and_errors_name_publisher_and_message() -> None:
    assert confirmed(struct.pack(">BIQQ", 3, 2, 10, 11)) == (3, (10, 11))
    assert first_error(struct.pack(">BIQHQH", 3, 2, 10, 2, 11, 2)) == (3, 10, 2)
