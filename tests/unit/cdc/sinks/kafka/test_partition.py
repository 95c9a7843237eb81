import sys

import pytest
from aiokafka.partitioner import murmur2 as reference
from hypothesis import given
from hypothesis import strategies as st

from cdc.sinks.kafka.partitioner import (
    PARTITIONERS,
    murmur2,
    partition_of,
    python_murmur2,
)

# Key, hash as int32, and partition out of 3, 10, 12 and 50.
TABLE = [
    (b"21", -973932308, (0, 0, 0, 40)),
    (b"foobar", -790332482, (0, 6, 6, 16)),
    (b"abc", 479470107, (0, 7, 3, 7)),
    (b"wu", 290249560, (1, 0, 4, 10)),
    (b"100:48069", 1009543857, (0, 7, 9, 7)),
    (b"a-little-bit-long-string", -985981536, (2, 2, 8, 12)),
    (b"order-1", 1221710326, (1, 6, 10, 26)),
    (bytes.fromhex("5a6fc3ab20f09f9880"), -486311413, (1, 5, 7, 35)),
    (b"", 275646681, (0, 1, 9, 31)),
]


@pytest.mark.parametrize(("key", "signed", "partitions"), TABLE)
def test_hash_and_partition_match_the_java_client(
    key: bytes, signed: int, partitions: tuple[int, ...]
) -> None:
    assert murmur2(key) == signed & 0xFFFFFFFF
    assert tuple(partition_of(key, count) for count in (3, 10, 12, 50)) == partitions


@given(st.binary(max_size=300))
def test_hash_matches_aiokafka_for_any_bytes(data: bytes) -> None:
    assert murmur2(data) == python_murmur2(data) == reference(data)


@pytest.mark.parametrize(("size", "count"), [(36, 20_000), (129, 0)])
def test_hash_cache_releases_old_keys_and_never_keeps_long_ones(
    size: int, count: int
) -> None:
    key = b"x" * size
    before = sys.getrefcount(key)

    python_murmur2(key)
    for number in range(count):
        python_murmur2(b"%d" % number)

    assert sys.getrefcount(key) == before


@pytest.mark.parametrize("name", PARTITIONERS)
def test_every_partitioner_keeps_an_explicit_partition(name: str) -> None:
    assert PARTITIONERS[name](7, 3) == 7
