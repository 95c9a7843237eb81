"""Names that have moved to another package can still be imported."""

from cdc import outbox
from cdc.parking import policy


def test_name_moved_to_another_module_still_resolves_and_an_unknown_one_does_not():
    assert outbox.Refusals is policy.Refusals
    assert not hasattr(outbox, "Nothing")
