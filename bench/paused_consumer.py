"""A consumer that applies an event and is then paused, in a process of its own.

Usage: ``python -m bench.paused_consumer BROKER DSN ADDRESS QUEUE SECONDS``. It prints
its memory at the start and the end of those seconds, and its share of a core in them.
"""

import json
import os
import sys
import threading
import time
from contextlib import ExitStack
from typing import Final
from uuid import uuid4
lazy from collections.abc import Callable

from psycopg_pool import ConnectionPool

from bench.consumer_loops import Loop, connect
from bench.usage import grown, usage_of
from walferry import Inbox
from walferry.inbox import tables
from walferry.inbox.operating import pausing
from walferry.transactions import run_committed

_HANDLER_S: Final = 0.05


def main(broker: str, dsn: str, address: str, queue: str, seconds: str) -> None:
    def wait_for(condition: Callable[[], object]) -> None:
        while not condition():
            time.sleep(_HANDLER_S)

    def operate() -> None:
        wait_for(lambda: inbox.status().applied)
        names = tables.in_schema(tables.SCHEMA)
        run_committed(pool, pausing.pause(names, inbox.name, pausing.LONGEST_S))
        wait_for(lambda: inbox.status().state == "paused")
        before = usage_of(os.getpid())
        time.sleep(float(seconds))
        after = usage_of(os.getpid())
        stop.set()
        assert before is not None
        assert after is not None
        share = grown(before, after) / float(seconds)
        print(json.dumps([before.rss_bytes, after.rss_bytes, share]))

    inbox, stop = Inbox(uuid4().hex), threading.Event()
    with ConnectionPool(dsn, min_size=2, open=False) as pool, ExitStack() as stack:
        source = connect(Loop(broker), address, queue, stack)
        threading.Thread(target=operate, daemon=True).start()
        inbox.run(source, pool, lambda _db, _event: time.sleep(_HANDLER_S), stop=stop)


if __name__ == "__main__":
    main(*sys.argv[1:])
