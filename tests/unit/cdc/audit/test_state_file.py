"""Where an incremental audit resumes after a restart of the server."""

from dataclasses import replace

import pytest

from cdc.audit.files import audited_horizon, save_state
from cdc.position import LastTransaction
from cdc.position.record import PollId
from cdc.wal import xids
from slots.lsn import Lsn
from tests.unit.cdc.relay.parts import stored_position

HORIZON = xids.RANGE + 50


def audited(last_xid):
    last = last_xid and LastTransaction(Lsn(1), xids.truncated(last_xid), 0)
    position = replace(stored_position(0), last_transaction=last)
    return position.with_coverage(horizon=HORIZON).with_identity(server_started_us=1)


@pytest.mark.parametrize(
    ("last_xid", "resumes_at"),
    [
        (None, 0),
        (HORIZON - 100, HORIZON - 99),
        (HORIZON - 10, HORIZON - 9),
        (HORIZON, HORIZON),
        (HORIZON + 10, HORIZON),
    ],
)
def test_audit_of_a_restarted_server_resumes_after_the_last_event(
    tmp_path, last_xid, resumes_at
):
    path, position = tmp_path / "state", audited(last_xid)
    save_state(path, position)
    restarted = position.with_identity(server_started_us=2)

    assert audited_horizon(path, position) == HORIZON
    assert audited_horizon(path, restarted) == resumes_at


def test_restart_does_not_move_the_audit_of_a_polling_relay_back(tmp_path):
    path = tmp_path / "state"
    position = audited(None).with_polling(poll=PollId(1, 1))
    save_state(path, position)

    assert audited_horizon(path, position.with_identity(server_started_us=2)) == HORIZON
