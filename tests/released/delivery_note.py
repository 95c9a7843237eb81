"""Records the delivery note that a release stores at a graceful stop.

    python -m tests.released.delivery_note CHECKOUT NAME

The recording also has what the receiver saw, which is what the note has to say.
"""

import asyncio
import json
import os
import sys
from pathlib import Path

import psycopg

from cdc.local import LocalPostgres
from tests.released.capture import HERE, position
from tests.released.carried_over import INSERT, KEYS, respond
from tests.servers.receiver import Receiver
from tests.waiting import eventually

NAME = "noting"


async def record(checkout, dsn, database):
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


if __name__ == "__main__":
    with (
        LocalPostgres("15") as postgres,
        psycopg.connect(postgres.dsn(), autocommit=True) as connection,
    ):
        release = Path(sys.argv[1]).resolve()
        recording = asyncio.run(record(release, postgres.dsn(), connection))
    path = HERE / sys.argv[2] / "delivery_note.json"
    path.write_text(json.dumps(recording, indent=1) + "\n")
