"""Plays a range of seeds, and prints those that break a rule."""

# ruff: noqa: T201 - a command

import argparse
import sys
import time
from dataclasses import replace
from itertools import count, islice
from math import inf
from pprint import pp

from tests.simulation.consumer.player import player, server
from tests.simulation.consumer.seeds import plan_of

_COMMAND = "python -m tests.simulation.consumer"


def _parse():
    parser = argparse.ArgumentParser(_COMMAND, description=__doc__)
    parser.add_argument(
        "first",
        type=int,
        nargs="?",
        default=int(time.time()) * 100,
        help="the first seed (default: a new one)",
    )
    parser.add_argument("count", type=int, nargs="?", help="default: no limit")
    parser.add_argument("--minutes", type=float, default=inf, help="stop after that")
    parser.add_argument(
        "--trace",
        action="store_true",
        help="print the first seed's plan, and each statement, delivery and fault",
    )
    parser.add_argument(
        "--shrink",
        action="store_true",
        help="like --trace, but leave out what the violation does not need",
    )
    return parser.parse_args()


def _shrunk(outcome, play):
    """Leave out one part after another, for as long as the same rule is broken."""
    for name in ("faults", "instances", "events") * 2:
        for index in reversed(range(len(getattr(outcome.plan, name)))):
            parts = getattr(outcome.plan, name)
            if not (rest := parts[:index] + parts[index + 1 :]) and name != "faults":
                continue
            smaller = play(replace(outcome.plan, **{name: rest}))
            if smaller.violation and smaller.violation[0] == outcome.violation[0]:
                outcome = smaller
    return outcome.plan


def _trace(play, seed, *, shrinks):
    plan = plan_of(seed)
    if shrinks and (outcome := play(plan)).violation:
        plan = _shrunk(outcome, play)
    outcome = play(plan, with_trace=True)
    pp(plan, width=160)
    print(*outcome.trace, outcome, sep="\n")
    return bool(outcome.violation)


def _search(play, options):
    until, played, failed = time.monotonic() + 60 * options.minutes, 0, 0
    for seed in islice(count(options.first), options.count):
        played += 1
        if (outcome := play(plan_of(seed))).violation:
            failed += 1
            print(f"{outcome}\n    {_COMMAND} {seed} --shrink", flush=True)
        if time.monotonic() > until:
            break
    print(f"{played - failed} of {played} seeds pass, from {options.first} on")
    return bool(failed)


def main():
    options = _parse()
    with server() as dsn, player(dsn) as play:
        if options.trace or options.shrink:
            return _trace(play, options.first, shrinks=options.shrink)
        return _search(play, options)


sys.exit(main())
