"""Tells whether a consumer's database is older than its Kafka group. Does no I/O.

Before each commit of an offset, the partition's *bookmark* in the database stores that
offset, and counts up unless it has only passed ignored records. The count then goes
into the offset's metadata, as its *label*. A bookmark whose count is below its label's
has lost commits.

Only counts are compared, because other clients, resets, mirrors and frozen instances
move offsets on ordinary days. Without a label there is nothing to compare, and the
bookmark *adopts* the group's offset.
"""

import re
from typing import Final, NamedTuple, Self
from urllib.parse import quote, unquote

from walferry.inbox.operating.loss import Loss, worst

REWIND: Final = "rewind"
ACCEPT: Final = "accept"
# confluent-kafka takes metadata for a C string. It appends a NUL, and without one it
# reads on into other memory. So a label marks its end, and ignores what follows.
_LABEL: Final = re.compile(
    r"walferry (\w+) (\d{1,18}) (\d{1,18}) (\d{1,19}) ([\w%.~-]+);", re.ASCII
)


class Bookmark(NamedTuple):
    """What the database knows about one partition of one group.

    Attributes:
        origin: random, so that a recreated database is not taken for an outdated one.
        number: its count.
        since: the number at which it last adopted another offset. The offsets of older
            bookmarks may be those of another cluster, or of a deleted topic.
        offset: all records below it are applied, stored or ignored.
        state: a loss, then the operator's ``REWIND`` or ``ACCEPT``; otherwise empty.

    """

    origin: str
    number: int
    since: int
    offset: int
    state: str = ""

    def label(self, inbox: str) -> str:
        """Return the metadata for a commit of its offset."""
        numbers = f"{self.number} {self.since} {self.offset}"
        return f"walferry {self.origin} {numbers} {quote(inbox, safe='')};"


class GroupOffset(NamedTuple):
    """What Kafka has of a partition.

    Attributes:
        offset: negative without a commit.
        label: the bookmark of that commit, if it has one.
        inbox: the name of the inbox that has written the label.
        first: the lowest offset that Kafka has; only needed without a commit.

    """

    offset: int
    label: Bookmark | None = None
    inbox: str | None = None
    first: int = 0

    @classmethod
    def parse(cls, offset: int, metadata: str | None) -> Self:
        if offset < 0 or not (found := _LABEL.match(metadata or "")):
            return cls(offset)
        origin, number, since, at, inbox = found.groups()
        return cls(
            offset, Bookmark(origin, int(number), int(since), int(at)), unquote(inbox)
        )


def continues(row: Bookmark | None, group: GroupOffset) -> bool:
    """Return whether a bookmark can tell if the group's commits are in its database."""
    if group.offset < 0:
        return True  # there are none
    if row is None:
        return False
    return (
        row.origin == group.label.origin if group.label else row.offset == group.offset
    )


def with_loss(row: Bookmark, group: GroupOffset) -> Bookmark:
    """Mark a bookmark that is behind its label. Any member of the group may do that.

    It takes the label's number, so that no number is used twice.
    """
    label = group.label
    if not (label and label.origin == row.origin and row.number < label.number):
        return row
    is_usable = row.number >= label.since and label.offset == group.offset
    loss = Loss.BEHIND if is_usable else Loss.NO_BOOKMARK
    return row._replace(number=label.number, since=label.since, state=loss)


def for_owner(row: Bookmark | None, group: GroupOffset, new_origin: str) -> Bookmark:
    """Return the bookmark with which a member goes on, after :func:`with_loss`.

    If it still has a state, the member must wait or rewind instead.
    """
    if row and (
        worst({row.state}) or (row.state == REWIND and row.offset < group.offset)
    ):
        return row
    label, offset = group.label, group.offset if group.offset >= 0 else group.first
    if row and group.offset < 0 and row.offset < offset and row.state != ACCEPT:
        return row._replace(state=Loss.DELETED)
    # A group without an offset may read into a copy of production's database. With the
    # same origin, the next copy would look outdated.
    is_new_group = group.offset < 0 and row and row.offset != offset
    number = row.number + 1 if row else 1
    if row is None or is_new_group or (label and label.origin != row.origin):
        return Bookmark(new_origin, number, number, offset)
    is_intact = label is not None and label.offset == offset
    if is_intact and not row.state:
        return row
    since = row.since if is_intact or row.offset == offset else number
    return Bookmark(row.origin, number, since, offset)
