"""The settings with which confluent-kafka loses no events. Does no I/O.

Its consumer does not reveal ``auto.offset.reset``, so ``run()`` cannot check that.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from walferry.errors import UsageError


class _Rule(NamedTuple):
    value: object
    spellings: tuple[str, ...]  # that librdkafka accepts for it
    risk: str


_OFF: Final = _Rule(
    value=False,
    spellings=("false", "f", "0"),
    risk="lets the client commit events that are not applied yet",
)
_RULES: Final = {
    "enable.auto.commit": _OFF,
    "enable.auto.offset.store": _OFF,
    "auto.offset.reset": _Rule(
        value="earliest",
        spellings=("earliest", "smallest", "beginning"),
        risk="does not read a partition from its start if the group has no offset (to"
        " leave out old events, give the Inbox a since=)",
    ),
}


def confluent_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return your settings for confluent-kafka, without its unsafe defaults.

    The copy has ``enable.auto.commit`` and ``enable.auto.offset.store`` off, and
    ``auto.offset.reset`` at ``earliest``.

    Raises:
        UsageError: your settings give one of these another value.

    """
    # librdkafka takes a topic's settings in three ways.
    for name, value in (
        *settings.items(),
        *settings.get("default.topic.config", {}).items(),
    ):
        rule = _RULES.get(name.removeprefix("topic."))
        if rule and str(value).strip().lower() not in rule.spellings:
            raise UsageError(
                f'"{name}": {value!r} {rule.risk}: remove it, and confluent_settings()'
                f" sets {rule.value!r}"
            )
    return {**settings, **{name: rule.value for name, rule in _RULES.items()}}
