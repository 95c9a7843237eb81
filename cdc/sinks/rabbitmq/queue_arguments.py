"""What a queue is declared with: what loses nothing, and what does. Pure.

The broker tells no client how a queue was made. But it refuses to declare one that is
there in another way, and says in what it differs: one thing with each attempt.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from typing import Any, Final

MANY_TRIES: Final = "x-delivery-limit"
_TYPE: Final = "x-queue-type"
_SINCE_LIMITED: Final = 4
"""From this version on a quorum queue drops what has come back 20 times."""

_DIFFERS: Final = re.compile(
    r"inequivalent arg '(?P<name>[^']+)' .* current is"
    r" (?:none|'(?P<is>\w+)'|the value '(?P<value>.*)' of type '(?P<type>\w+)')"
)


@dataclass(frozen=True, slots=True)
class QueueSettings:
    """How a queue was made.

    Attributes:
        arguments: those that begin with ``x-``.

    """

    durable: bool = True
    auto_delete: bool = False
    arguments: dict[str, Any] = field(default_factory=dict)

    def corrected(self, refusal: str) -> QueueSettings | None:
        """Return this with the difference that the broker names; None for none."""
        found = _DIFFERS.search(refusal)
        if found is None:
            return None
        name = found["name"]
        if found["is"] and name != _TYPE:
            is_so = found["is"] == "true"
            if name == "durable":
                return replace(self, durable=is_so)
            return replace(self, auto_delete=is_so) if name == "auto_delete" else None
        arguments = {**self.arguments}
        arguments.pop(name, None)
        if found["is"]:
            arguments[name] = found["is"]
        elif found["value"] is not None:
            is_text = found["type"] in ("longstr", "binary")
            arguments[name] = found["value"] if is_text else _number(found["value"])
        return replace(self, arguments=arguments)


def _number(text: str) -> int | str:
    return int(text) if re.fullmatch(r"-?\d+", text) else text


def safe_arguments(version: int) -> dict[str, Any]:
    """Return the arguments of a queue that loses nothing.

    Args:
        version: the broker's, its first number.

    """
    arguments: dict[str, Any] = {
        _TYPE: "quorum",
        # Where a policy limits the queue, the relay waits until there is room.
        "x-overflow": "reject-publish",
    }
    if version >= _SINCE_LIMITED:
        arguments[MANY_TRIES] = -1
    return arguments


def losses(queue: QueueSettings, version: int) -> list[str]:
    """Say how a queue may lose events, one text each."""
    given, found = queue.arguments, []
    if not queue.durable:
        found.append("a restart of the broker removes it")
    if queue.auto_delete:
        found.append("it is removed with its last consumer")
    if "x-expires" in given:
        found.append(
            f"it is removed when nobody has used it for {given['x-expires']} ms"
        )
    if given.get("x-dead-letter-exchange"):
        return found  # what it drops goes there
    if "x-message-ttl" in given:
        found.append(f"it drops events after {given['x-message-ttl']} ms")
    limits = [name for name in ("x-max-length", "x-max-length-bytes") if name in given]
    if limits and not str(given.get("x-overflow")).startswith("reject-publish"):
        found.append(f"it drops its oldest events when it is full ({limits[0]})")
    tries = given.get(MANY_TRIES, 20 if version >= _SINCE_LIMITED else -1)
    if given.get(_TYPE) == "quorum" and tries >= 0:
        found.append(f"it drops events after {tries} redeliveries")
    return found
