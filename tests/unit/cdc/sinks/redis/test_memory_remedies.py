"""The commands that are printed for a full Redis."""

import re

import pytest

from cdc.sinks.redis.memory_remedies import LargestKey, explain

STREAM = LargestKey(
    b"visits", 5 << 20, is_stream=True, groups=1, slowest=b"old", newest_ms=17
)
RECORD = "HSET walferry:trimmed visits 17"
EMPTY, DESTROY = "XTRIM visits MAXLEN 0", "XGROUP DESTROY visits old"


@pytest.mark.parametrize(
    ("key", "trims", "commands"),
    [
        (None, True, ["redis-cli --memkeys"]),
        (STREAM._replace(is_stream=False), True, []),
        (STREAM, False, [EMPTY]),
        (STREAM._replace(groups=0), True, [EMPTY, RECORD]),
        (STREAM, True, [DESTROY, EMPTY, RECORD]),
        (STREAM._replace(groups=2), True, [DESTROY]),
        (
            STREAM._replace(name=b'a "`\xff'),
            False,
            [r'XTRIM "a\x20\x22\x60\xff" MAXLEN 0'],
        ),
    ],
)
def test_commands_fit_the_key(key, trims, commands):
    _, remedy = explain(key, trims=trims)

    assert re.findall(r"`(.*?)`", remedy) == commands


@pytest.mark.parametrize("groups", [0, 1, 2])
def test_commands_select_the_relays_database_first(groups):
    _, remedy = explain(STREAM._replace(groups=groups), trims=True, database=3)

    assert re.findall(r"`(.*?)`", remedy)[0] == "SELECT 3"
