"""Stream messages, and the publishing ids that deduplicate them."""

from typing import Any

import pytest

from cdc.outbox import Event
from cdc.sinks.rabbitmq.stream.message import encode, publishing_id_of


def event(value: bytes | None = b"v", **changes: Any) -> Event:
    headers: list[tuple[str, bytes | None]] = [
        ("id", b"1"),
        ("type", b"t"),
        ("n", None),
    ]
    whole = Event("1", "a.b", b"k", value, headers, 1000, None, 100)
    return whole._replace(**changes)


def test_message_sections_are_in_order() -> None:
    found = encode(event(), "text")

    parts = found.split(b"\x00\x53")[1:]
    assert [part[:1] for part in parts] == [b"\x72", b"\x73", b"\x74", b"\x75"]
    assert parts[0][10:] == b"\xa3\x0dx-routing-key\xa1\x03a.b"
    assert parts[1][1:10] == b"\xd0" + (29).to_bytes(4) + (10).to_bytes(4)
    assert parts[1][10:] == (
        b"\xa1\x011" + b"\x40" * 5 + b"\xa3\x04text\x40\x40\x83" + (1000).to_bytes(8)
    )
    assert parts[2][10:] == (
        b"\xa1\x02id\xa1\x011\xa1\x04type\xa1\x01t\xa1\x07cdc.key\xa1\x01k"
    )
    assert parts[3] == b"\x75\xa0\x01v"


def test_absent_event_fields_are_omitted() -> None:
    found = encode(event(None, key=None, headers=[("id", b"1")]), "")

    assert b"cdc.key" not in found
    assert b"\xa1\x08cdc.null\xa1\x011" in found
    assert found.endswith(b"\x00\x53\x75\xa0\x00")


def test_long_value_uses_a_32_bit_length() -> None:
    assert encode(event(b"x" * 256), "").endswith(b"\xb0\x00\x00\x01\x00" + b"x" * 256)


def test_publishing_ids_grow_with_the_position() -> None:
    """Even if a large transaction overflows into the numbers of the next LSN."""
    positions = [
        "0000-0000000000000028-00000000",
        "0000-0000000000000028-00000001",
        f"0000-0000000000000028-{(40 << 22) - 1:08X}",
        "0000-0000000000000050-00000000",
        "0000-000001FFFFFFFFFF-FFFFFFFF",
    ]
    found = [publishing_id_of(one) for one in positions]

    assert all(one is not None and one.part == "0000-0" for one in found)
    numbers = [one.number for one in found if one is not None]
    assert numbers == sorted(set(numbers))
    assert numbers[-1] < 1 << 64


@pytest.mark.parametrize(
    ("position", "part"),
    [
        ("0001-0000000000000028-00000000", "0001-0"),
        ("0000-0000020000000028-00000000", "0000-1"),
    ],
)
def test_each_epoch_and_wal_range_has_its_own_publisher(
    position: str, part: str
) -> None:
    found = publishing_id_of(position)

    assert found is not None
    assert found.part == part


def test_event_without_position_has_no_publishing_id() -> None:
    assert publishing_id_of("") is None
