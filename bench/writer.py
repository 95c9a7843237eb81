"""The writing process of a latency measurement: commits with random arrivals.

    python -m bench.writer DSN OUTPUT COMMITS PER_SECOND ROWS WARM_UP [KAFKA TOPIC]

Row ``n`` of the load carries ``n`` in its payload. OUTPUT gets three 64-bit numbers a
commit: its last ``n``, and when it returned by the monotonic and by the wall clock, in
nanoseconds. OUTPUT.warm is created after WARM_UP events. With KAFKA and TOPIC, the
writer also publishes each event after its commit.
"""

import random
import select
import sys
import time
from array import array
from contextlib import nullcontext
from pathlib import Path
from typing import Final
lazy from collections.abc import Callable, Iterator

import psycopg
from psycopg.pq import ExecStatus
lazy from psycopg.pq.abc import PGconn

from bench.dual_write import sender
from bench.events import Events

INSERT: Final = Events(count=1).insert("%s::bigint", "%s::bigint")
_IN_FLIGHT: Final = 32
_PATIENCE_S: Final = 60.0


def arrivals(commits: int, per_second: float) -> Iterator[float]:
    """Yield the seconds at which commits are due, by a seeded Poisson process."""
    draws, due_s = random.Random(0), 0.0  # noqa: S311 - no secret
    for _ in range(commits):
        yield due_s
        due_s += draws.expovariate(per_second)


def commit(server: PGconn, schedule: Iterator[float], rows: int) -> Iterator[int]:
    """Start each transaction on schedule; yield its last ``n`` once it has committed.

    The transactions are pipelined, so that none waits for the answer to an earlier one.
    """
    begin, started, committed = time.perf_counter(), 0, 0
    due_s = next(schedule, None)
    while due_s is not None or committed < started:
        wait_s = _PATIENCE_S
        if due_s is not None and started - committed < _IN_FLIGHT * rows:
            wait_s = begin + due_s - time.perf_counter()
        if wait_s <= 0:
            values = [b"%d" % (started + 1), b"%d" % (started + rows)]
            server.send_query_prepared(b"", values)
            server.pipeline_sync()
            started, due_s = started + rows, next(schedule, None)
        if select.select([server.socket], [], [], max(wait_s, 0))[0]:
            for _ in _answers(server, (started - committed) // rows):
                committed += rows
                yield committed


def _answers(server: PGconn, pending: int) -> Iterator[None]:
    """Yield once for each of the pending transactions whose answer has arrived."""
    server.consume_input()
    while pending and not server.is_busy():
        if (result := server.get_result()) is None:
            continue
        if result.status == ExecStatus.FATAL_ERROR:
            raise psycopg.DatabaseError(result.get_error_message())
        if result.status == ExecStatus.PIPELINE_SYNC:
            pending -= 1
            yield


def write(
    dsn: str,
    schedule: Iterator[float],
    rows: int,
    marks: dict[int, Path],
    send: Callable[[int], object] | None,
) -> array[int]:
    """Commit on schedule, or immediately if late; return the contents of OUTPUT."""
    notes = array("q")
    with psycopg.connect(dsn, autocommit=True) as connection:
        # Planning each insert again would take a tenth of a core from the relay.
        connection.execute("SET plan_cache_mode = force_generic_plan")
        server = connection.pgconn
        server.prepare(b"", (INSERT % ("$1", "$2")).encode())
        server.enter_pipeline_mode()
        for last in commit(server, schedule, rows):
            notes.extend((last, time.monotonic_ns(), time.time_ns()))
            if send is not None:
                for event in range(last - rows + 1, last + 1):
                    send(event)
            if last in marks:
                marks[last].touch()
    return notes


def main() -> None:
    dsn, output, commits, per_second, rows, warm_up, *kafka = sys.argv[1:]
    marks = {int(warm_up): Path(f"{output}.warm")}
    schedule = arrivals(int(commits), float(per_second))
    with sender(*kafka) if kafka else nullcontext() as send:
        notes = write(dsn, schedule, int(rows), marks, send)
    Path(output).write_bytes(notes.tobytes())


if __name__ == "__main__":
    main()
