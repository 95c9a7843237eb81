"""Which bookmarks show a loss, and which adopt their group's offset."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from walferry.inbox.brokers.kafka.bookmarks import (
    ACCEPT,
    REWIND,
    Bookmark,
    GroupOffset,
    continues,
    for_owner,
    with_loss,
)
from walferry.inbox.operating.loss import Loss, worst

ROW = Bookmark("ours", number=5, since=2, offset=50)
NEW = "new"


def labelled(row, offset=None):
    return GroupOffset.parse(row.offset if offset is None else offset, row.label("a;é"))


def compared(row, group):
    return for_owner(row and with_loss(row, group), group, NEW)


@pytest.mark.parametrize("ending", ["", "\0", "x\ufffd;"])
def test_label_has_the_bookmark_and_its_inbox(ending):
    found = GroupOffset.parse(50, ROW.label("a;é") + ending)

    assert found == GroupOffset(50, ROW, "a;é")


@pytest.mark.parametrize(
    "metadata",
    [None, "", "kgo-0b6f", "walferry a 1 1 x b;", f"walferry a {'9' * 19} 1 1 b;"],
)
def test_other_metadata_is_no_label(metadata):
    assert GroupOffset.parse(7, metadata) == GroupOffset(7)


@pytest.mark.parametrize(
    ("row", "group", "expected"),
    [
        pytest.param(ROW, labelled(ROW), ROW, id="restart"),
        pytest.param(
            ROW, labelled(ROW._replace(number=4, offset=60)), ROW, id="frozen instance"
        ),
        pytest.param(ROW, GroupOffset(50), ("ours", 6, 2, 50), id="takeover"),
        pytest.param(ROW, GroupOffset(90), ("ours", 6, 6, 90), id="another client"),
        pytest.param(ROW, labelled(ROW, 90), ("ours", 6, 6, 90), id="mirror"),
        pytest.param(ROW, GroupOffset(-1, first=50), ("ours", 6, 2, 50), id="all read"),
        pytest.param(ROW, GroupOffset(-1), (NEW, 6, 6, 0), id="recreated topic"),
        pytest.param(None, GroupOffset(-1, first=7), (NEW, 1, 1, 7), id="first start"),
        pytest.param(None, labelled(ROW), (NEW, 1, 1, 50), id="recreated database"),
        pytest.param(
            ROW, labelled(Bookmark("theirs", 9, 1, 90)), (NEW, 6, 6, 90), id="staging"
        ),
    ],
)
def test_ordinary_day_is_no_loss(row, group, expected):
    assert compared(row, group) == Bookmark(*expected)


@pytest.mark.parametrize(
    ("group", "loss"),
    [
        (labelled(Bookmark("ours", 6, 2, 60)), Loss.BEHIND),
        (labelled(Bookmark("ours", 9, 6, 60)), Loss.NO_BOOKMARK),
        (labelled(Bookmark("ours", 6, 2, 60), 10), Loss.NO_BOOKMARK),
        (GroupOffset(-1, first=51), Loss.DELETED),
    ],
)
def test_loss_stays_until_it_is_accepted(group, loss):
    marked = compared(ROW, group)
    accepted = compared(marked._replace(state=ACCEPT), group)

    assert (marked.state, marked.offset) == (loss, 50)
    assert compared(marked, group) == marked
    assert (accepted.state, accepted.offset) == ("", max(group.offset, group.first))


def test_rewind_lasts_until_the_group_has_moved():
    group = labelled(Bookmark("ours", 8, 2, 80))
    decided = compared(ROW, group)._replace(state=REWIND)

    assert compared(decided, group) == decided
    assert compared(decided, labelled(decided)) == Bookmark("ours", 9, 2, 50)
    assert compared(ROW, labelled(decided)).state == Loss.BEHIND


@pytest.mark.parametrize(
    ("row", "group", "expected"),
    [
        (None, GroupOffset(-1), True),
        (None, labelled(ROW), False),
        (ROW, labelled(ROW), True),
        (ROW, labelled(ROW._replace(origin="theirs")), False),
        (ROW, GroupOffset(50), True),
        (ROW, GroupOffset(60), False),
    ],
)
def test_only_a_bookmark_of_the_group_s_commits_can_tell(row, group, expected):
    assert continues(row, group) == expected


@given(st.lists(st.tuples(st.sampled_from("cwr"), st.integers(0, 99))), st.data())
def test_backup_is_a_loss_exactly_if_a_later_bookmark_was_committed(steps, data):
    """Each step commits an offset, only writes its bookmark, or resets the group."""
    rows, committed = [Bookmark("ours", 1, 1, 0)], 0
    group = labelled(rows[0])
    for kind, offset in steps:
        row = rows[-1]._replace(number=rows[-1].number + 1, offset=offset)
        rows.append(compared(rows[-1], GroupOffset(offset)) if kind == "r" else row)
        if kind != "w":
            group, committed = labelled(rows[-1]), len(rows) - 1
    backup = data.draw(st.integers(0, len(rows) - 1))

    assert bool(compared(rows[backup], group).state) == (backup < committed)


def test_loss_that_no_rewind_repairs_decides_the_remedy():
    assert worst({"behind", "deleted", ""}) == Loss.DELETED
    assert worst({"", REWIND}) is None


@pytest.mark.parametrize("loss", Loss)
def test_remedy_quotes_the_name(loss):
    assert "walferry inbox rewind 'a b'" in loss.explain("a b")
