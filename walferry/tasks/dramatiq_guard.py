"""Refuses a message that a Dramatiq broker without the outbox sends in ``tasks_in()``.

The rules are those of ``bypass_guard.py``. Every broker announces a message through
``emit_before()``, which swallows a middleware's errors, and so is wrapped.
"""

from functools import wraps
from typing import Any, Final
from weakref import WeakSet

from dramatiq import Broker
from dramatiq.brokers.rabbitmq import RabbitmqBroker
from dramatiq.brokers.stub import StubBroker

from walferry.errors import UsageError
from walferry.tasks.scope import host_name, is_meant_for_outbox

OUTBOX_BROKERS: Final[WeakSet[Any]] = WeakSet()
"""Each ``OutboxBroker`` adds itself."""


def refuse_bypass() -> None:
    """Make all other brokers check what they send, except the stub that tests use."""
    emit_before = Broker.emit_before

    @wraps(emit_before)
    def checked(broker: Any, signal: str, *arguments: Any, **options: Any) -> None:
        if signal == "enqueue" and _bypasses(broker, message := arguments[0]):
            raise UsageError(
                f"actor {message.actor_name} would run even if its transaction rolls"
                " back, because its broker does not use the outbox: call"
                " dramatiq.set_broker(OutboxBroker(...)) before you declare the actor."
                " To send it directly, pass outbox=False to send_with_options()"
            )
        emit_before(broker, signal, *arguments, **options)

    Broker.emit_before = checked


def _bypasses(broker: Any, message: Any) -> bool:
    if broker in OUTBOX_BROKERS or isinstance(broker, StubBroker):
        return False
    if not is_meant_for_outbox(given := message.options.get("outbox")):
        return False
    ours = list(OUTBOX_BROKERS)
    if not ours or given is not None:
        return True
    return any(_addresses(broker) & _addresses(other) for other in ours)


def _addresses(broker: Any) -> set[tuple[str, int, str]]:
    if not isinstance(broker, RabbitmqBroker):
        return set()
    nodes = broker.parameters
    return {
        (host_name(node.host), node.port, node.virtual_host)
        for node in (nodes if isinstance(nodes, list) else [nodes])
    }
