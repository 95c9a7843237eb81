"""The writing process of a latency measurement: commits with random arrivals.

    python -m bench.writer DSN OUTPUT COMMITS PER_SECOND ROWS WARM_UP [KAFKA TOPIC]

Row ``n`` of the load carries ``n`` in its payload. OUTPUT gets three 64-bit numbers a
commit: its last ``n``, and when it returned by the monotonic and by the wall clock, in
nanoseconds. OUTPUT.warm is created after WARM_UP events. With KAFKA and TOPIC, the
writer also publishes each event after its commit.
"""

import random
import sys
import time
from array import array
from contextlib import nullcontext
from pathlib import Path
from typing import Final
lazy from collections.abc import Callable, Iterator

import psycopg

from bench.dual_write import sender
from bench.events import Events

INSERT: Final = Events(count=1).insert("%s::bigint", "%s::bigint")


def arrivals(commits: int, per_second: float) -> Iterator[float]:
    """Yield the seconds at which commits are due, by a seeded Poisson process."""
    draws, due_s = random.Random(0), 0.0  # noqa: S311 - no secret
    for _ in range(commits):
        yield due_s
        due_s += draws.expovariate(per_second)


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
        begin = time.perf_counter()
        for number, due_s in enumerate(schedule):
            ahead = begin + due_s - time.perf_counter()
            if ahead > 0:
                time.sleep(ahead)
            last = (number + 1) * rows
            connection.execute(INSERT, (last - rows + 1, last))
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
