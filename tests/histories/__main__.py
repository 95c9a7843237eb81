"""Run consumers through seeded histories of faults; by default, with new seeds."""

# ruff: noqa: T201
import argparse
import asyncio
import os
import secrets
import shutil
import sys
import tempfile
from pathlib import Path

from cdc.local import DEFAULT_KAFKA_VERSION
from tests.histories.brokers import BROKERS
from tests.histories.history import FAULTS, History
from tests.histories.runner import Failure, play
from tests.servers.kafka_classes import java_options


def main():
    parser = argparse.ArgumentParser("python -m tests.histories", description=__doc__)
    add = parser.add_argument
    add("--broker", action="append", choices=BROKERS, help="default: all of them")
    add("--seeds", type=int, default=3, help="how many per broker (default: 3)")
    add("--first", type=int, default=secrets.randbelow(10**9), help="the first seed")
    add("--fault", action="append", choices=FAULTS, help="default: all of them")
    options = parser.parse_args()
    quick_start = f"-XX:TieredStopAtLevel=1 {java_options(DEFAULT_KAFKA_VERSION)}"
    os.environ.setdefault("JDK_JAVA_OPTIONS", quick_start)
    sys.stdout.reconfigure(line_buffering=True)
    results = asyncio.run(_play_all(options))
    print(f"{sum(results)} of {len(results)} passed")
    return int(not all(results))


async def _play_all(options):
    results = []
    for name in options.broker or BROKERS:
        async with BROKERS[name]() as broker:
            for seed in range(options.first, options.first + options.seeds):
                history = History.draw(seed)
                history = history._replace(faults=options.fault or history.faults)
                results.append(await _passes(history, broker))
    return results


async def _passes(history, broker):
    logs = Path(tempfile.mkdtemp(prefix="walferry-history-"))
    again = f"--broker {broker.name} --first {history.seed} --seeds 1"
    try:
        applied = await play(history, broker, logs)
    except Failure as failure:
        print(f"FAILED {again}", failure, *failure.__notes__, sep="\n")
        return False
    print(f"ok {again}: {sum(applied.values())} effects")
    shutil.rmtree(logs)
    return True


if __name__ == "__main__":
    sys.exit(main())
