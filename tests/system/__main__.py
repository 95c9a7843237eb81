"""Run the randomized system test on new seeds, or replay and shrink a failure."""

# ruff: noqa: T201

import argparse
import asyncio
import secrets
import sys
import tempfile
from pathlib import Path

from tests.system.runner import coverage, run_all
from tests.system.scenario import Scenario, setting, shrink
from tests.system.servers import Servers
from tests.system.steps import STEPS

_DRAWS_PER_SEED = 1000


def main():
    parser = argparse.ArgumentParser(prog="make soak ARGS=", description=__doc__)
    add = parser.add_argument
    add("settings", nargs="*", metavar="NAME=VALUE", help="for example sink=kafka")
    add("--seeds", type=int, default=200, help="how many (default: 200)")
    add("--first", type=int, default=secrets.randbelow(10**9), help="the first seed")
    add(
        "--with",
        dest="steps",
        action="append",
        choices=STEPS,
        metavar="STEP",
        help="only seeds that contain this step, or another that is named",
    )
    add("--jobs", type=int, default=6, help="concurrent runs (default: 6)")
    add("--replay", action="append", metavar="SCENARIO", help="as a failure prints it")
    add("--shrink", action="store_true", help="simplify each failure")
    add("--logs", type=Path, help="directory for the logs of failed and replayed runs")
    options = parser.parse_args()
    try:
        scenarios = _scenarios(options)
    except ValueError as error:
        parser.error(str(error))
    options.logs = options.logs or Path(tempfile.mkdtemp(prefix="walferry-soak-"))
    options.logs.mkdir(parents=True, exist_ok=True)
    sys.stdout.reconfigure(line_buffering=True)
    with Servers(options.jobs) as servers:
        return asyncio.run(_soak(scenarios, servers, options))


def _scenarios(options):
    if options.replay:
        lines = enumerate(options.replay, 1)
        return {f"replay-{number}": Scenario.parse(line) for number, line in lines}
    fixed = dict(map(setting, options.settings))
    wanted, found = set(options.steps or STEPS), {}
    for seed in range(options.first, options.first + options.seeds * _DRAWS_PER_SEED):
        scenario = Scenario.draw(seed, fixed)
        if any(step.name in wanted for step in scenario.steps):
            found[f"seed-{seed}"] = scenario
        if len(found) == options.seeds:
            return found
    raise ValueError("too few seeds have these steps; check the settings they need")


async def _soak(scenarios, servers, options):
    def report(outcome):
        name = next(name for name, one in scenarios.items() if one is outcome.scenario)
        verdict = (
            f"FAILED {outcome}" if outcome.kind else f"ok, {outcome.events} events"
        )
        print(name, verdict)
        if outcome.kind or options.replay:
            path = options.logs / f"{name}.log"
            path.write_text("\n".join([*outcome.log, str(outcome), ""]))
            print(f"  log: {path}")

    outcomes = await run_all(scenarios.values(), servers, report)
    failed = [outcome for outcome in outcomes if outcome.kind]
    if not options.replay:
        print(coverage(outcomes))
    for outcome in failed if options.shrink else []:
        print(f"smallest for {outcome.kind}: {await _shrink(outcome, servers)}")
    print(f"{len(outcomes) - len(failed)} of {len(outcomes)} passed")
    return int(bool(failed))


async def _shrink(failure, servers):
    async def first_failing(candidates):
        for at in range(0, len(candidates), servers.jobs):
            for outcome in await run_all(candidates[at : at + servers.jobs], servers):
                if outcome.kind == failure.kind:
                    print(f"still fails: {outcome.scenario}")
                    return outcome.scenario
        return None

    return await shrink(failure.scenario, first_failing)


if __name__ == "__main__":
    sys.exit(main())
