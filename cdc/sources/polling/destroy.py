"""The polling source's part of ``cdc destroy``: the relay's rows in the poll table."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cdc.errors import CdcError
from cdc.relay.teardown import Removal
from cdc.sources.polling import poll_table
from cdc.sources.polling.backlog import measure
from cdc.sources.polling.state import read_state
from slots.errors import SlotError
from slots.text import counted

if TYPE_CHECKING:
    from cdc.relay.leadership import RelayConfig
    from cdc.relay.teardown import Teardown
    from slots.postgres.pooled import PooledConnection


async def plan_removal(
    connection: PooledConnection, config: RelayConfig, teardown: Teardown
) -> bool:
    """Add the relay's polls to a plan; return whether it has any."""
    table = await poll_table.find(connection, config)
    if table is None:
        return False
    polls = poll_table.PollTable(connection, table, config.name)
    if await polls.ends() is None:
        return False
    try:
        backlog = await measure(await read_state(connection, config, None))
    except (CdcError, SlotError) as exc:
        teardown.obstacles.append(f"it is unknown whether events are pending: {exc}")
    else:
        if backlog.events:
            pending = counted(backlog.events, "event is", "events are")
            teardown.obstacles.append(f"{pending} pending")
    teardown.removals.append(Removal(f"its rows in table {table}", polls.clear))
    return True
