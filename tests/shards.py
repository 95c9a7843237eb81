"""Splits a suite into shards, so that several machines can share it."""

import re
import zlib
from typing import NamedTuple

import pytest


class Shard(NamedTuple):
    """One of ``total`` disjoint parts of the tests, numbered from 1."""

    number: int
    total: int

    @classmethod
    def parse(cls, text):
        found = re.fullmatch(r"([0-9]+)/([0-9]+)", text)
        if not found or not 1 <= int(found[1]) <= int(found[2]):
            raise pytest.UsageError(
                f"{text!r} is not a shard: write 2/3 for the second of three"
            )
        return cls(int(found[1]), int(found[2]))

    def has(self, node_id):
        """Return whether a test is in this shard, which depends only on its id."""
        return zlib.crc32(node_id.encode()) % self.total == self.number - 1
