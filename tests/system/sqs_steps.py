"""Steps in which SQS fails in ways that must lose, reorder and park nothing."""

from tests.servers.aws import LOST, PARTIAL
from tests.system.steps import step

_NOT_NOW = ("RequestThrottled", "ExpiredToken", "AccessDenied", "InternalError")


async def _inject(system, faults):
    pending = system.broker.gateway.faults
    pending.extend(faults)
    await system.write()
    while pending:
        await system.settle()


@step("fault", 6, sink=("sqs",))
async def sqs_partial_batches(system):
    await _inject(system, [PARTIAL, None, PARTIAL, PARTIAL])


@step("fault", 5, sink=("sqs",))
async def sqs_throttles(system):
    await _inject(system, ["RequestThrottled", *system.rng.choices(_NOT_NOW, k=3)])


@step("fault", 5, sink=("sqs",))
async def sqs_loses_responses(system):
    await _inject(system, [LOST, *system.rng.choices([LOST, PARTIAL, None], k=3)])
