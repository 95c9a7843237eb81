"""Compares the events that were sent with their effects in the consumer's database.

It knows nothing of the inbox, its tables or the broker. For each key, the effects must
be the key's events in their order, up to the first one that still fails.
"""

from collections import defaultdict
from typing import NamedTuple

HANDLED_TYPES = ("Placed", "Paid")


class Event(NamedTuple):
    """An outbox row. If the payload names a ``cause``, it fails until that is fixed."""

    id: str
    key: str
    type: str
    payload: dict
    source: int = 0


class Effect(NamedTuple):
    """What a handler has stored of an event; ``source`` is the handler's own."""

    id: str
    key: str
    payload: dict
    source: int = 0


class Violation(NamedTuple):
    kind: str
    key: str
    event_id: str


def violations(sent, effects, fixed):
    """Return each key's first wrong effect. No later effect can put these right."""
    expected, applied = _expected(sent, fixed), defaultdict(list)
    handled = {one.id: one.source for one in sent if one.type in HANDLED_TYPES}
    found = {}
    for effect in effects:
        earlier, due = applied[effect.key], expected[effect.key]
        next_due = due[len(earlier) : len(earlier) + 1]
        if next_due != [effect] and effect.key not in found:
            if effect.id not in handled:
                kind = "not an event to apply"
            elif effect.source != handled[effect.id]:
                kind = "applied by another source's handler"
            elif effect.id in {one.id for one in earlier}:
                kind = "applied twice"
            elif effect.id not in {one.id for one in due}:
                kind = "applied despite a failure"
            else:
                kind = "altered" if next_due[0].id == effect.id else "out of order"
            found[effect.key] = Violation(kind, effect.key, effect.id)
        earlier.append(effect)
    return list(found.values())


def missing(sent, effects, fixed):
    """Return the effects that are absent, although no failure holds up their key."""
    applied = {effect.id for effect in effects}
    expected = _expected(sent, fixed).values()
    return [one for of_key in expected for one in of_key if one.id not in applied]


def _expected(sent, fixed):
    expected, blocked = defaultdict(list), set()
    for event in {event.id: event for event in sent}.values():
        if event.type not in HANDLED_TYPES:
            continue
        if (cause := event.payload.get("cause")) and cause not in fixed:
            blocked.add(event.key)
        if event.key not in blocked:
            effect = Effect(event.id, event.key, event.payload, event.source)
            expected[event.key].append(effect)
    return expected
