"""The durable consumer that a call of ``run()`` needs. Does no I/O."""

import re
import shlex
from collections.abc import Mapping, Sequence
from hashlib import sha256
from itertools import combinations
from typing import Any, Final, NamedTuple, Self

from walferry.errors import UsageError
from walferry.jetstream.names import check_filter, check_name

GROUP: Final = "main"
_OWNER: Final = "walferry.inbox"
_PIN_TIMEOUT_S: Final = 5
# A takeover resets the consumer, so a redelivery only repairs a lost acknowledgement.
_ACK_WAIT_S: Final = 60
_MAX_PREFIX: Final = 64
_PULL_LIMITS: Final = ("max_batch", "max_bytes", "max_expires")


class Wanted(NamedTuple):
    """The arguments of a ``NatsStream``, and the name of the inbox that reads it."""

    inbox: str
    subjects: tuple[str, ...]
    stream: str | None
    durable: str | None

    @classmethod
    def checked(
        cls,
        inbox: str,
        subject: str | Sequence[str],
        stream: str | None,
        durable: str | None,
    ) -> Self:
        """Raise UsageError for arguments that no server would accept."""
        subjects = sorted({subject} if isinstance(subject, str) else {*subject})
        if not subjects:
            raise UsageError("NatsStream needs at least one subject")
        for one in subjects:
            if wrong := check_filter(one):
                raise UsageError(f"NatsStream's subject {one!r} {wrong}")
        for one, other in combinations(subjects, 2):
            if _overlap([one], [other]):
                raise UsageError(
                    f"NatsStream's subjects {one!r} and {other!r} overlap: remove one"
                )
        for option, name in (("stream", stream), ("durable", durable)):
            if name is not None and (wrong := check_name(name)):
                raise UsageError(f"NatsStream's {option} {name!r} {wrong}")
        return cls(inbox, tuple(subjects), stream, durable)

    @property
    def name(self) -> str:
        """The consumer's name, unless that is taken."""
        safe = re.sub(r"[^\w-]", "_", self.inbox, flags=re.ASCII)[:_MAX_PREFIX]
        return self.durable or safe

    @property
    def second_name(self) -> str:
        """Its name beside a consumer that :meth:`is_unrelated`."""
        digest = sha256("\n".join([self.inbox, *self.subjects]).encode()).hexdigest()
        return f"{self.name}-{digest[:8]}"

    @property
    def metadata(self) -> dict[str, str]:
        return {_OWNER: self.inbox}

    def config(self, name: str) -> dict[str, Any]:
        return {
            "durable_name": name,
            "filter_subjects": self.subjects,
            "deliver_policy": "all",
            "ack_policy": "explicit",
            "ack_wait": _ACK_WAIT_S * 10**9,
            "priority_groups": [GROUP],
            "priority_policy": "pinned_client",
            "priority_timeout": _PIN_TIMEOUT_S * 10**9,
        }

    def is_unrelated(self, config: Mapping[str, Any]) -> bool:
        """Return whether a consumer belongs to another inbox, or to other subjects."""
        is_own = self._owner(config) == self.inbox
        return not (is_own and _overlap(self.subjects, _filters(config)))

    def require_stream(self, stream: Mapping[str, Any]) -> None:
        """Raise UsageError for a stream's configuration that would hide a loss."""
        name = stream["name"]
        if stream["retention"] != "limits":
            raise UsageError(
                f"stream {name!r} has {stream['retention']} retention, where a deleted"
                " event looks like an acknowledged one: read a stream with limits"
                " retention"
            )
        is_limited = stream.get("max_msgs_per_subject", -1) > 0
        if is_limited and not stream.get("discard_new_per_subject"):
            raise UsageError(
                f"stream {name!r} has a limit per subject, which deletes unread events"
                f" without a trace: nats stream edit {shlex.quote(name)}"
                " --max-msgs-per-subject=-1 --force"
            )

    def missing_from(self, stream: Mapping[str, Any]) -> list[str]:
        """Return the subjects that a stream's configuration does not take."""
        if any(map(stream.get, ("mirror", "sources", "subject_transform"))):
            return []
        taken = stream.get("subjects", ())
        return [one for one in self.subjects if not _overlap([one], taken)]

    def require_consumer(
        self, config: Mapping[str, Any], stream: Mapping[str, Any]
    ) -> None:
        """Raise UsageError for a consumer that could reorder or lose events."""
        name = config["name"]
        which = f"consumer {name!r} of stream {stream['name']!r}"
        if (owner := self._owner(config)) != self.inbox:
            raise UsageError(
                f"{which} belongs to the inbox {owner!r}, and each would miss the"
                " other's events: pass NatsStream another name as durable="
            )
        command = ["nats", "consumer", "rm", "--force", "--", stream["name"], name]
        remedy = (
            "For a new consumer, which starts at the stream's oldest event, pass"
            " NatsStream another name as durable=, or stop this one's clients and run:"
            f" {shlex.join(command)}"
        )
        if (filters := _filters(config)) != self.subjects:
            raise UsageError(
                f"{which} reads {', '.join(filters)}, and its position does not hold"
                f" for {', '.join(self.subjects)}. To add a subject, keep these, and"
                f" call run() again for the new one. {remedy}"
            )
        if defects := "; ".join(_defects(config, stream)):
            raise UsageError(f"{which} cannot be used: {defects}. {remedy}")

    def _owner(self, config: Mapping[str, Any]) -> str:
        return str(config.get("metadata", {}).get(_OWNER, self.inbox))


def _defects(config: Mapping[str, Any], stream: Mapping[str, Any]) -> list[str]:
    get = config.get
    pinning = get("priority_policy"), get("priority_groups")
    imposed = stream.get("consumer_limits", {}).get("inactive_threshold")
    is_found = {
        "it is a push consumer": get("deliver_subject"),
        "instances would split a key's events, unless its priority_policy is"
        f" pinned_client, for the group {GROUP}": pinning != ("pinned_client", [GROUP]),
        "its ack_policy is not explicit": get("ack_policy") != "explicit",
        "its deliver_policy is not all (to leave out old events, give the Inbox a"
        " since=)": get("deliver_policy") != "all",
        "max_deliver makes it drop events": get("max_deliver", -1) > 0,
        "headers_only omits the payloads": get("headers_only"),
        "inactive_threshold deletes it": get("inactive_threshold", imposed) != imposed,
        "with mem_storage, a restart loses its position": get("mem_storage"),
    } | {f"{name} limits its pulls": get(name) for name in _PULL_LIMITS}
    return [defect for defect, found in is_found.items() if found]


def _filters(config: Mapping[str, Any]) -> tuple[str, ...]:
    given = config.get("filter_subjects") or [config.get("filter_subject") or ">"]
    return tuple(sorted(given))


def _overlap(some: Sequence[str], others: Sequence[str]) -> bool:
    """Return whether any subject matches a filter of both lists."""
    return any(_meet(a.split("."), b.split(".")) for a in some for b in others)


def _meet(one: Sequence[str], other: Sequence[str]) -> bool:
    for pair in zip(one, other, strict=False):
        if ">" in pair:
            return True
        if "*" not in pair and pair[0] != pair[1]:
            return False
    return len(one) == len(other)
