"""Steps that must neither stop nor reorder delivery, with the default settings."""

import re
import signal

from tests.brokers.registry import brokers_with
from tests.system.steps import step
from tests.system.waiting import Violation

_SETTING = re.compile(r"(CDC_KAFKA__KEY_PARTITIONS)=(\S+)")


@step("condition", 8, sink=brokers_with("is_remote"), rejected=("default",))
async def oversized_event(system):
    """The relay parks it by itself, and a later event of another key arrives."""
    await system.settle()
    stops, key = system.stops, f"orders-0{system.rng.choice('ab')}"
    event = await system.application.emit(key, is_oversized=True)
    system.has_rejected_event = True
    await system.write()
    if system.rng.random() < 0.5:
        await system.stop_relays(signal.SIGKILL)

    async def is_parked_or_delivered():
        await system.settle()
        parked = {one["id"] for one in (await system.cdc("parked", "--json")).json}
        arrived = {one.number for one in await system.broker.records()}
        return event.id in parked or event.number in arrived

    await system.operate_until(is_parked_or_delivered, "the event is parked")
    if system.stops > stops:
        raise Violation("stopped at an oversized event", event.id)


@step("maintenance", 2, sink=("kafka",))
async def added_partitions(system):
    """No key moves until the operator follows the alarm, even across a restart."""
    broker = system.broker
    await system.unblock()
    await system.catch_up()
    before = await broker.key_partitions()
    await broker.add_partitions()
    await system.write()
    await system.stop_relays(system.rng.choice([signal.SIGTERM, signal.SIGKILL]))
    await system.write()
    await system.catch_up()
    after = await broker.key_partitions()
    if moved := [key for key in before if after[key] != before[key]]:
        raise Violation("keys moved to added partitions", moved)

    async def setting():
        status = await system.cdc("status", "--json", codes=(0, 8))
        return _SETTING.search(
            " ".join(one["remedy"] for one in status.json["problems"])
        )

    name, value = (await system.operate_until(setting, "the alarm is raised")).groups()
    await system.stop_relays()
    broker.settings[name] = value
    await system.write()
