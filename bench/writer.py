"""The writing process of a latency measurement: commits at a steady rate.

    python -m bench.writer DSN OUTPUT COMMITS PER_SECOND ROWS WARM_UP

Row ``n`` of the load carries ``n`` in its payload. OUTPUT gets three 64-bit numbers a
commit: its last ``n``, and when it returned by the monotonic and by the wall clock, in
nanoseconds. OUTPUT.warm is created after WARM_UP events.
"""

from __future__ import annotations

import sys
import time
from array import array
from pathlib import Path
from typing import Final

import psycopg

from bench.events import Events

INSERT: Final = Events(count=1).insert("%s::bigint", "%s::bigint")


def write(
    dsn: str, commits: int, per_second: float, rows: int, marks: dict[int, Path]
) -> array[int]:
    """Commit on schedule, at once when late; return what OUTPUT gets."""
    notes = array("q")
    with psycopg.connect(dsn, autocommit=True) as connection:
        # Planning each insert again would take a tenth of a core from the relay.
        connection.execute("SET plan_cache_mode = force_generic_plan")
        begin = time.perf_counter()
        for number in range(commits):
            ahead = begin + number / per_second - time.perf_counter()
            if ahead > 0:
                time.sleep(ahead)
            last = (number + 1) * rows
            connection.execute(INSERT, (last - rows + 1, last))
            notes.extend((last, time.monotonic_ns(), time.time_ns()))
            if last in marks:
                marks[last].touch()
    return notes


def main() -> None:
    """Write, then tell when."""
    dsn, output, commits, per_second, rows, warm_up = sys.argv[1:]
    marks = {int(warm_up): Path(f"{output}.warm")}
    notes = write(dsn, int(commits), float(per_second), int(rows), marks)
    Path(output).write_bytes(notes.tobytes())


if __name__ == "__main__":
    main()
