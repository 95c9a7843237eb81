"""What can be wrong with a call: the message says what to change."""

from __future__ import annotations


class UsageError(ValueError):
    """A call that cannot work as it is written."""


class NoTransaction(UsageError):
    """The connection is in no transaction: nothing holds event and change together."""


class TransientError(Exception):
    """Raised by an inbox handler: retry with backoff, and do not count the attempt."""


class PermanentError(Exception):
    """Raised by an inbox handler: park the message without further attempts."""


class PartitionLost(RuntimeError):
    """Another consumer has the partition by now: this one may store nothing."""


class VersionMissing(RuntimeError):
    """An event of an aggregate has come before the one that it follows."""


class TopicReplaced(RuntimeError):
    """What stands in a partition is not what was read there before."""
