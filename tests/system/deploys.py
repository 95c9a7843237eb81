"""A step in which a graceful restart must repeat nothing, although an event waits."""

from collections import Counter

from tests.brokers.registry import brokers_with
from tests.system.steps import missing_topic, step
from tests.system.waiting import Violation

_GRACE = {"CDC_GRACE_S": "6"}


@step("fault", 4, sink=brokers_with("needs_topics"))
async def deploy(system):
    await missing_topic(system)
    await system.stop_relays()
    for _ in range(system.relay_count):
        await system.start_relay(_GRACE)
    relays, earlier = list(system.relays), set(system.history.committed)
    await system.settle()
    await system.write()
    await system.settle()
    # A relay that has stopped at a rejected event was replaced without that grace.
    is_graceful = system.relays == relays

    await system.stop_relays()
    before = await _copies(system)
    await system.settle()

    after = await _copies(system)
    repeated = [n for n in before.keys() - earlier if after[n] > before[n]]
    if repeated and is_graceful:
        raise Violation("repeated by a deploy", f"events {sorted(repeated)}")


async def _copies(system):
    records = await system.broker.records()
    return Counter(one.number for one in records if one.is_acknowledged)
