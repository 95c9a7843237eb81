"""An inconclusive audit excuses only the undated rows that its blind spot counts."""

import pytest

from tests.system.losses import unreported_losses

UNDATED = "without a record may be lost or merely old: the table has been updated"


@pytest.mark.parametrize(
    ("reasons", "expected"),
    [
        ([f"2 rows {UNDATED}"], {3}),
        ([f"1,000 rows {UNDATED}"], {3}),
        ([f"1 row {UNDATED}"], {1, 2, 3}),
        (["none of the recent rows could be verified (5 unproven)"], {1, 2, 3}),
        (["5 rows have been pending for more than 5 minutes"], {1, 2, 3}),
        ([], {1, 2, 3}),
    ],
)
def test_lost_undated_rows_are_excused_only_if_the_audit_reports_as_many(
    reasons, expected
):
    """A row is undated if the audit cannot tell when it was inserted."""
    report = {"blind_spots": [{"reason": one} for one in reasons]}
    undated = {"inconclusive"}
    excuses = {1: undated, 2: undated, 3: set(), 4: undated, 5: {"expired"}}

    assert unreported_losses(report, excuses, missing={4}) == expected
