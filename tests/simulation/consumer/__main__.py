"""Runs COUNT seeds from FIRST on, and prints those that fail."""

import logging
import sys

from tests.simulation.consumer.rules import violations
from tests.simulation.consumer.run import simulate
from tests.simulation.consumer.scenario import scenario_of

logging.disable()
first, count = map(int, sys.argv[1:])
failed = 0
for seed in range(first, first + count):
    if broken := "; ".join(violations(simulate(scenario := scenario_of(seed)))):
        failed += 1
        sys.stdout.write(f"{broken}: {scenario}\n")
sys.stdout.write(f"{count - failed} of {count} seeds pass\n")
sys.exit(bool(failed))
