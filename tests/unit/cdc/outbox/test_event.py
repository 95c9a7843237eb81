"""The position headers of an event."""

from cdc.outbox.event import commit_lsn_in, position_of
from walferry_base.lsn import Lsn


def test_event_has_position_and_commit_lsn() -> None:
    position = position_of([("cdc.position", b"0001-00000016B374D848-00000002")])
    assert position == "0001-00000016B374D848-00000002"
    assert commit_lsn_in(position) == Lsn(0x16B374D848)


def test_replayed_row_has_no_position() -> None:
    assert position_of([("id", b"1"), ("cdc.replay", b"run")]) == ""
