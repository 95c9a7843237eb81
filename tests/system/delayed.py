"""The step in which delayed events fall due during a fault.

The oracle counts an event as committed unless its cancellation succeeded. So it reports
one that is published despite that, or a day early, as invented.
"""

import asyncio
from datetime import timedelta

from tests.system.database import RELAY_ROLE
from tests.system.oracle import Event
from tests.system.steps import STEPS, step
from tests.system.waiting import Violation
from walferry import cancel, emit
from walferry.outbox import create_delayed_table

_FAULTS = "kill", "freeze", "cut_postgres", "restart_postgres", "failover", "lose_slot"
_SPACING_S = 0.1


@step("fault", 4, ids=("uuid4", "uuid5"))  # emit() needs a uuid column
async def delayed_events(system):
    """Schedule events, cancel some as they fall due, and let a fault meet the rest."""
    database, tables = system.database, system.application.tables
    for table in tables:
        await database.sql(create_delayed_table(table))
        if system.settings["role"] == "restricted":
            await database.sql(f"GRANT INSERT ON {table} TO {RELAY_ROLE}")
    system.moves_delayed = True
    await system.stop_relays()
    await system.settle()

    table = system.rng.choice(tables)
    async with await database.connect() as connection:
        distant = await _schedule(system, connection, table, 86_400)
        events = [
            await _schedule(system, connection, table, n * _SPACING_S)
            for n in range(30)
        ]
        system.history.committed |= {event.number: event for event in events}
        for event in [*events[:10], *events[10::4]]:
            await asyncio.sleep(system.rng.uniform(0, 2 * _SPACING_S))
            if await cancel(connection, event.id, table=table, autocommit=True):
                del system.history.committed[event.number]
    fault = system.rng.choice(_FAULTS)
    system.note(f"  {fault}")
    await STEPS[fault].run(system)

    async def are_moved():
        waiting = await database.sql(f"SELECT due_name FROM {table}_delayed")
        if distant.id not in waiting:
            raise Violation("early", f"event {distant.number}")
        return len(waiting) == 1

    await system.operate_until(are_moved, "the due events are moved")
    await system.settle()
    # Other steps rename and alter only the outbox.
    system.moves_delayed = False
    await system.stop_relays()
    await database.sql(f"DROP TABLE {', '.join(f'{name}_delayed' for name in tables)}")


async def _schedule(system, connection, table, delay_s):
    application = system.application
    number, key = next(application._numbers), f"delayed-{table}"
    event = Event(
        number, "orders", key, {"n": number}, has_sequence=application.has_sequence
    )
    parts = event.topic, key, f"Type{number % 2}", event.payload
    delay = timedelta(seconds=delay_s)
    event.id = str(
        await emit(connection, *parts, delay=delay, table=table, autocommit=True)
    )
    return event
