"""Which transaction an LSN given to ``--accept-gap`` identifies."""

import pytest

from cdc.position import FailedTransaction
from cdc.sources.slot.recovery.adopt import _identified_commit
from tests.unit.cdc.position.positions import position
from walferry_base.lsn import Lsn

AT, COMMIT, OTHER = Lsn(96), Lsn(160), Lsn(240)


@pytest.mark.parametrize(
    ("lsn", "failed", "named"),
    [
        (COMMIT + 1, FailedTransaction(COMMIT, is_decodable=True), COMMIT),
        (COMMIT, FailedTransaction(COMMIT, is_decodable=True), COMMIT),
        # An undecodable transaction is skipped by advancing the slot instead.
        (COMMIT + 1, FailedTransaction(COMMIT, is_decodable=False), None),
        # The relay has since stopped at another transaction.
        (COMMIT + 1, FailedTransaction(OTHER, is_decodable=True), COMMIT),
        (COMMIT + 1, None, COMMIT),
        # An arbitrary LSN, and a printed one that the relay has already passed.
        (COMMIT, None, None),
        (AT - 7, None, None),
    ],
)
def test_lsn_from_an_error_message_identifies_the_failed_transaction(
    lsn: int, failed: FailedTransaction | None, named: Lsn | None
) -> None:
    known = position(end_lsn=AT, failed=failed)

    assert _identified_commit(known, Lsn(lsn)) == named


def test_skipped_transaction_is_recognized_by_its_commit_lsn() -> None:
    known = position(end_lsn=AT, skipped=(COMMIT,))

    assert (
        _identified_commit(known, COMMIT)
        == _identified_commit(known, Lsn(COMMIT + 1))
        == COMMIT
    )
