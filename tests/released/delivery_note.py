"""Records the delivery note that a release stores at a graceful stop.

The recording also has what the receiver saw, which is what the note has to say.
"""

import asyncio
import os
import sys

import psycopg

from cdc.local import LocalPostgres
from tests.released.capture import position, write_json
from tests.released.carried_over import INSERT, KEYS, respond
from tests.servers.receiver import Receiver
from tests.waiting import eventually

NAME = "noting"


async def play(checkout, dsn, database):
    async def cdc(*arguments):
        env = settings | {"PATH": os.environ["PATH"], "PYTHONPATH": str(checkout)}
        return await asyncio.create_subprocess_exec(
            sys.executable, "-P", "-m", "cdc.cli", *arguments, env=env
        )

    async with Receiver().listening() as receiver:
        receiver.respond = respond
        settings = {
            "CDC_NAME": NAME,
            "CDC_SINK": "http",
            "CDC_GRACE_S": "5",
            "CDC_POSTGRES__DSN": dsn,
            "CDC_HTTP_SINK__URL": receiver.url,
        }
        assert await (await cdc("init", "--yes")).wait() == 0
        for number, keys in enumerate(KEYS):
            with database.transaction():
                for key in keys:
                    database.execute(INSERT, [key, number])
        relay = await cdc("run")
        try:
            await eventually(lambda: len(receiver.ids) == 2, 120)
        finally:
            relay.terminate()
        assert await relay.wait() == 0
    return {
        "settings": settings,
        "position": position(database, NAME),
        "requested": {
            one.headers["walferry-position"]: one.headers["webhook-id"] in receiver.ids
            for one in receiver.requests
        },
    }


def record(checkout, folder):
    with (
        LocalPostgres("15") as postgres,
        psycopg.connect(postgres.dsn(), autocommit=True) as connection,
    ):
        recording = asyncio.run(play(checkout, postgres.dsn(), connection))
    write_json(folder / "delivery_note.json", recording)
