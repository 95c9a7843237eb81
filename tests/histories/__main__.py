"""Run consumers through seeded histories of faults; by default, with new seeds."""

import argparse
import asyncio
import os
import secrets
import shutil
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from cdc.local import DEFAULT_KAFKA_VERSION
from tests.brokers.registry import BROKERS, brokers_with
from tests.histories.history import DRIVERS, FAULTS, History
from tests.histories.runner import play
from tests.histories.shared import SharedServer
from tests.servers.kafka_classes import java_options

_KINDS = {name: BROKERS[name] for name in brokers_with("faults")}
# The runner redirects sys.stdout while it runs a command for any history.
_say = partial(print, file=sys.stdout, flush=True)


def main():
    options = _options()
    quick_start = f"-XX:TieredStopAtLevel=1 {java_options(DEFAULT_KAFKA_VERSION)}"
    os.environ.setdefault("JDK_JAVA_OPTIONS", quick_start)
    results = asyncio.run(_play_all(options))
    _say(f"{sum(results)} of {len(results)} passed")
    return int(not all(results))


def _options():
    parser = argparse.ArgumentParser("python -m tests.histories", description=__doc__)
    add = parser.add_argument
    faults = sorted({*FAULTS, *(one for k in _KINDS.values() for one in k.faults)})
    add("--broker", action="append", choices=_KINDS, help="default: all of them")
    add("--workers", action="append", choices=DRIVERS, help="default: any")
    add("--seeds", type=int, default=3, help="per --broker and --workers (default: 3)")
    add("--first", type=int, default=secrets.randbelow(10**9), help="the first seed")
    add("--length", type=int, help="faults per history (default: each one once)")
    add("--fault", action="append", choices=faults, help="instead of the seed's")
    add("--parallel", type=int, default=3, help="histories at a time (default: 3)")
    options = parser.parse_args()
    for name in "seeds", "length", "parallel":
        if (value := getattr(options, name)) is not None and value < 1:
            parser.error(f"--{name} must be 1 or more")
    wanted = set(options.fault or ()).difference(FAULTS)
    able = [name for name, kind in _KINDS.items() if wanted <= set(kind.faults)]
    options.broker = options.broker or able
    if not able or not set(options.broker) <= set(able):
        parser.error(f"brokers with these faults: {', '.join(able) or 'none'}")
    return options


async def _play_all(options):
    threads = ThreadPoolExecutor(4 * options.parallel)  # they wait for processes
    asyncio.get_running_loop().set_default_executor(threads)
    seeds = range(options.first, options.first + options.seeds)
    cases = [(seed, one) for seed in seeds for one in options.workers or ["any"]]
    results = []
    for name in options.broker:
        async with SharedServer(_KINDS[name]) as shared:
            slots = asyncio.Semaphore(options.parallel)
            results += await asyncio.gather(
                *(_passes(options, name, shared, slots, *case) for case in cases)
            )
    return results


async def _passes(options, name, shared, slots, seed, workers):
    history = History.draw(seed, shared.kind, workers, options.length)
    history = history._replace(faults=options.fault or history.faults)
    again = f"--broker {name} --workers {workers} --first {seed} --seeds 1"
    again += f" --length {options.length}" * bool(options.length)
    again += "".join(f" --fault {fault}" for fault in options.fault or ())
    async with slots:
        logs = Path(tempfile.mkdtemp(prefix="walferry-history-"))
        began = time.monotonic()
        try:
            applied = await play(history, shared, logs)
        except Exception:  # noqa: BLE001 - the other histories go on
            _say(f"FAILED {again}\n{traceback.format_exc()}")
            return False
    effects = f"{sum(applied.values())} effects, park_key={history.park_key}"
    effects += ", with held events" * history.has_new_types
    _say(f"ok {again}: {effects}, {time.monotonic() - began:.0f} s")
    shutil.rmtree(logs)
    return True


if __name__ == "__main__":
    sys.exit(main())
