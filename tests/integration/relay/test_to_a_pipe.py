"""A relay cannot know what a pipe's reader has processed, and says how to resend it."""

import asyncio
import os
import re
import select
import sys

import pytest

from tests.relays.harness import Relay
from tests.waiting import eventually

pytestmark = pytest.mark.postgres

INSERT = (
    "INSERT INTO outbox (aggregatetype, aggregateid, type, payload)"
    " VALUES ('order', '1', 'Placed', '{}') RETURNING id::text"
)


async def test_printed_replay_resends_what_died_with_the_reader(source_of):
    source = await source_of()
    await source.create_outbox()
    relay = Relay(
        source=source, overrides={"CDC_SINK": "jsonl", "CDC_JSONL__PATH": "-"}
    )
    since = await source.value("SELECT to_json(now()) #>> '{}'")
    unread = await source.value(INSERT)
    reading, writing = os.pipe()
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "cdc.cli", "run"),
        env=relay.settings(),
        stdout=writing,
        stderr=asyncio.subprocess.PIPE,
    )
    os.close(writing)
    try:
        with open(reading, "rb"):  # noqa: ASYNC230, PTH123 - a pipe
            await eventually(lambda: select.select([reading], [], [], 0)[0], 60)
        await source.value(INSERT)
        _, errors = await asyncio.wait_for(process.communicate(), 60)
    finally:
        if process.returncode is None:
            process.kill()

    assert process.returncode == 5, errors
    assert b"nothing is lost" not in errors
    command = re.search(r"`cdc (replay .*?)`", errors.decode())[1]
    assert unread in await relay.succeeds(*command.replace("TIME", since).split())
