"""pg_recvlogical into a file: Postgres' own reader, with the relay's plugin options."""

from typing import Final

from bench.process import Command
from cdc.wal import pgoutput, wal2json
lazy from bench.contestant import Lane

PUBLICATION: Final = "walferry"


class RecvLogical:
    """Reads a lane's slot up to its end and exits."""

    name = "pg_recvlogical"
    writes_to_kafka = False
    markers = 0

    def command(self, lane: Lane) -> Command:
        """Return the command that writes this lane's WAL to its output file."""
        start = reading(lane.recvlogical, lane.dsn, lane.slot, lane.plugin)
        # No fsync, since no other contestant waits for a disk.
        to = ["--endpos", lane.end_lsn, "-f", str(lane.output), "--fsync-interval=0"]
        return Command(argv=[*start, *to])


def reading(program: str, dsn: str, slot: str, plugin: str) -> list[str]:
    """Return the command line that reads a slot, without the output option."""
    chosen = (
        pgoutput.options(PUBLICATION)
        if plugin == "pgoutput"
        else wal2json.options([("public", "outbox")])
    )
    options = [part for item in chosen.items() for part in ("-o", "=".join(item))]
    return [program, "-d", dsn, "--slot", slot, "--start", "--no-loop", *options]
