"""When ``cdc adopt --accept-losses`` may clear the alarms for lost events."""

import pytest

from cdc.errors import OperatorNeeded
from cdc.position import Unfinished
from cdc.position.record.losses import DeletedRows
from cdc.relay.accept_losses import accept_losses
from cdc.relay.lease import LeaderLease
from cdc.testing import MemoryPositions
from tests.unit.cdc.relay.parts import stored_position


class HeldLease(LeaderLease):
    history = ""

    def check(self):
        pass

    async def confirm(self):
        pass

    async def write(self, position):
        raise NotImplementedError


async def test_losses_are_not_accepted_until_the_resnapshot_has_finished():
    positions = MemoryPositions()
    finished = stored_position(deleted_rows=DeletedRows(3, 0, 1000))
    begun = Unfinished(run_id="run", bounds={}, began_at_ms=2000)
    unfinished = finished.with_recovery(unfinished=begun)

    with pytest.raises(OperatorNeeded) as refusal:
        await accept_losses(HeldLease(), positions, unfinished)

    assert refusal.value.hint.endswith("cdc recover")
    assert positions.written == []

    await accept_losses(HeldLease(), positions, finished)

    assert len(positions.written) == 1
