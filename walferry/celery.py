"""Sends Celery tasks as part of the database transaction.

Enable it with ``Celery("shop", amqp="walferry.celery:OutboxAMQP")``. Inside a
transaction, ``delay()`` writes the prebuilt message to the outbox, and the relay
publishes it as Celery would have. Outside one, the task goes directly to the broker
(with publisher confirms on RabbitMQ), unless it is held until it is due.
"""

from __future__ import annotations

import inspect
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from celery import __version__ as celery_version
from celery.app.amqp import AMQP
from celery.app.task import Context
from celery.signals import before_task_publish
from kombu import Producer, pools
from kombu.exceptions import OperationalError
from kombu.transport import TRANSPORT_ALIASES, resolve_transport

from walferry.callers import is_called_by, warn
from walferry.connections import in_test_transaction
from walferry.errors import UsageError
from walferry.outbox import TABLE
from walferry.private_names import private
from walferry.schedule import schedule_of
from walferry.tasks.amqp import MOST_MS, Message, message_row
from walferry.tasks.bypass_guard import warn_of_bypass
from walferry.tasks.celery_message import TaskMessage
from walferry.tasks.celery_redis import redis_route, refuse_broadcast
from walferry.tasks.celery_sqs import sqs_route
from walferry.tasks.held import NAME_OPTION, checked_name, holding_connection
from walferry.tasks.row import TaskRow
from walferry.tasks.scope import task_connection, tasks_in, write_task

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = [
    "DelayedOutboxAMQP",
    "OutboxAMQP",
    "StrictOutboxAMQP",
    "check_broker",
    "tasks_in",
]

CONFIRM_TIMEOUT_S: Final = 10.0
"""During a memory or disk alarm, RabbitMQ accepts messages but never confirms them."""

# "memory" is for tests that look for their tasks in the outbox table.
_AMQP: Final = {"amqp", "amqps", "pyamqp", "librabbitmq", "memory"}
_REDIS: Final = {"redis", "rediss"}
_SQS: Final = {"sqs", "SQS"}
_MADE_UP_HOSTS: Final = {"redis": "(Redis)", "sqs": "(SQS)"}
# These modules send periodic tasks, callbacks and the next task of a chain or chord.
_CELERY_SENDERS: Final = (
    "celery.app.builtins",
    "celery.app.trace",
    "celery.backends.",
    "celery.beat",
    "celery.bin.call",
    "celery.worker.",
)
_NATIVE_DELAY_EXCHANGE: Final = "celery_delayed_27"
"""With quorum queues, Celery sends a countdown here, and RabbitMQ delays the task."""
_CALL: Final = "walferry_call"
"""A message property that lasts only until the message is sent."""

before_task_publish.connect(warn_of_bypass)


def check_broker(app: Any) -> None:
    """Raise UsageError if the app's broker or this Celery release is unsupported."""
    _require_hooks()
    private(Context, "replaced_task_nesting", "Celery")
    if not app.conf.task_always_eager:
        _require_supported(app)


def _require_hooks() -> None:
    """Check that Celery still uses the private names that OutboxAMQP overrides.

    An override that nothing calls would send every task directly, without an error.
    """
    names = (
        "_create_task_sender",
        "_producer_pool",
        "send_task_message",
        "create_task_message",
    )
    missing = [name for name in names if not hasattr(AMQP, name)]
    if not missing:
        sender = object()
        probe: Any = type("Probe", (AMQP,), {"_create_task_sender": lambda _: sender})
        with suppress(AttributeError):  # the probe has no app
            if object.__new__(probe).send_task_message is sender:
                return
    raise UsageError(
        f"Celery {celery_version} does not use AMQP.{(missing or names)[0]}, so tasks"
        " could bypass the outbox: upgrade walferry, or install 'celery>=5.3,<5.8'"
    )


def _require_supported(app: Any) -> None:
    # Parse the URL by hand: kombu would import a client that may not be installed.
    names = set()
    for url in _broker_urls(app):
        scheme = url.partition("://")[0].partition("+")[0] if "://" in url else "amqp"
        name = app.conf.broker_transport or scheme.lower()
        if app.conf.broker_transport and name not in TRANSPORT_ALIASES:
            name = resolve_transport(name).driver_type
        names.add(name)
    if not (names <= _AMQP or names <= _REDIS or names <= _SQS):
        raise UsageError(
            f"Celery's broker is {' and '.join(sorted(names))}, but the relay delivers"
            " tasks only to RabbitMQ, Redis or SQS, so tasks sent in a transaction"
            " would never run: set broker_url to amqp://..., redis://... or sqs://, or"
            " remove amqp= from Celery(...)"
        )


def _broker_urls(app: Any) -> list[str]:
    urls = app.conf.broker_write_url or ""
    return urls.split(";") if isinstance(urls, str) else list(urls)


def _address(broker: Any) -> tuple[str, str, int, str]:
    info = broker.info()
    return (
        broker.transport.driver_type,
        info["hostname"],
        info["port"],
        info["virtual_host"],
    )


class OutboxAMQP(AMQP):  # type: ignore[misc]
    """A Celery ``amqp`` class that sends tasks through the outbox.

    Attributes:
        table: the schema-qualified outbox table.
        using: a Django database alias; transactions in other databases are ignored.
        strict: raise NoTransaction for a task that is sent outside a transaction.
        delayed: hold a task with a countdown or ETA in Postgres until it is due.

    """

    table: str = TABLE
    using: str | None = None
    strict: bool = False
    delayed: bool = False

    _producer_pool: Any = None

    def __init__(self, app: Any) -> None:
        check_broker(app)
        super().__init__(app)

    @property
    def producer_pool(self) -> Any:
        """The producer pool for tasks that skip the outbox, with publisher confirms."""
        if self._producer_pool is None:
            connection = self.app.connection_for_write(
                transport_options={"confirm_publish": True}
            )
            self._producer_pool = pools.producers[connection]
            self._producer_pool.limit = self.app.pool.limit
        return self._producer_pool

    @cached_property
    def create_task_message(self) -> Callable[..., Any]:
        """Celery's function, extended to note the arguments that a message omits."""
        create = super().create_task_message

        def noting(*arguments: Any, **options: Any) -> Any:
            message = create(*arguments, **options)
            countdown, *_ = arguments[4:] or [options.get("countdown")]
            message.properties[_CALL] = {
                "has_countdown": countdown is not None,
                "nesting": options.get("replaced_task_nesting") or 0,
            }
            return message

        return noting

    # Celery sends every task through the function that this method returns.
    def _create_task_sender(self) -> Callable[..., Any]:
        send: Callable[..., Any] = super()._create_task_sender()

        def send_task(producer: Any, name: str, message: Any, **options: Any) -> Any:
            sent = TaskMessage(message, **message.properties.pop(_CALL, {}))
            task, broker = name, producer.connection
            connection, held_as = self._destination(sent, broker, options)
            if connection is None:
                options.setdefault("timeout", CONFIRM_TIMEOUT_S)
                try:
                    return send(producer, task, message, **options)
                except (OSError, OperationalError):
                    # A broker that withholds confirms also ignores a close request, and
                    # the pool would wait for the reply forever.
                    broker.collect()
                    raise
            driver, virtual_host = self._own_broker(task, broker)

            def write(prebuilt: Message, declared: list[Any]) -> None:
                if driver == "sqs" and not prebuilt.is_mandatory:
                    return  # Celery has no monitoring events on SQS
                route = self._route(broker, task, prebuilt, declared, options)
                # A monitoring event has its task's id, but must not replace it.
                own = held_as if prebuilt.is_mandatory else None
                schedule = schedule_of(own, at=sent.eta) if own else None
                ids = sent.result_ids - {schedule.name} if schedule else set()
                row = message_row(
                    sent.id, task, prebuilt, virtual_host, result_ids=ids, **route
                )
                write_task(connection, TaskRow(row, self.table, schedule, own))

            # Celery's retry reconnects to the broker, which is not involved here.
            options["retry"] = False
            channel = _OutboxChannel(write, self.app.conf.event_exchange)
            return send(_OutboxProducer(channel), task, message, **options)

        return send_task

    def _destination(
        self, sent: TaskMessage, broker: Any, options: dict[str, Any]
    ) -> tuple[Any, str | None]:
        """Return a task's connection and name, and remove our own ``options``.

        A task without a connection goes directly to the broker. One without a name is
        not held, and replaces no other.
        """
        given, name = options.pop("outbox", None), options.pop(NAME_OPTION, None)
        # Task.retry() and Task.replace() send a message and then raise. That rolls the
        # enclosing transaction back, so a message in the outbox would be lost.
        running = self.app.current_worker_task
        if running is not None and sent.ends(running.request):
            return None, None
        connection = task_connection(
            self.using, given, task=sent.task, is_required=self._is_required
        )
        may_hold = self.delayed and given is not False
        if (name is None and not sent.has_delay) or self._is_sent_by_celery():
            # Outside a TestCase, the task would have no connection to replace with.
            is_named = may_hold and not in_test_transaction(connection)
            return connection, sent.default_name if is_named else None
        name = checked_name(sent.task, name, may_hold=may_hold)
        if name and sent.group_ids:
            raise UsageError(
                f"task {sent.task} is in a group or chord, whose members would replace"
                f" each other: omit {NAME_OPTION}, and cancel the result or its id"
            )
        if not may_hold:
            return connection, None
        if obstacle := self._obstacle_to_holding(broker, options):
            problem = f"task {sent.task} cannot be held or cancelled: {obstacle}"
            if name:
                raise UsageError(problem)
            warn(UserWarning(problem))
            return connection, None
        connection = holding_connection(
            connection, self.using, sent.task, is_named=bool(name)
        )
        return connection, name or sent.default_name

    def _obstacle_to_holding(self, broker: Any, options: dict[str, Any]) -> str:
        exchange = options.get("exchange")
        if getattr(exchange, "name", exchange) == _NATIVE_DELAY_EXCHANGE:
            return "RabbitMQ delays it. Bind its quorum queue to a direct exchange"
        if _address(broker) not in self._brokers:
            return "it is for another broker. If that is intended, pass outbox=False"
        return ""

    def _route(
        self,
        broker: Any,
        task: str,
        message: Message,
        declared: list[Any],
        options: dict[str, Any],
    ) -> dict[str, dict[str, object]]:
        """Return the Redis or SQS routing details to store in a task's outbox row.

        The result's only key is ``"redis"`` or ``"sqs"``. For RabbitMQ it is empty.
        """
        queues = [*self.queues.values(), *declared]
        match broker.transport.driver_type:
            case "sqs":
                return {"sqs": sqs_route(broker, task, message, queues)}
            case "redis":
                if message.is_mandatory:
                    refuse_broadcast(task, message.exchange, options, queues)
                return {"redis": redis_route(broker, task, message, declared)}
        return {}

    def _is_required(self) -> bool:
        return self.strict and not self._is_sent_by_celery()

    def _is_sent_by_celery(self) -> bool:
        running = self.app.current_worker_task
        body = running and inspect.unwrap(running.run)
        return is_called_by(_CELERY_SENDERS, unless_inside=body)

    @cached_property
    def _brokers(self) -> set[tuple[str, str, int, str]]:
        _require_supported(
            self.app
        )  # the configuration may have changed since __init__
        urls = _broker_urls(self.app)
        return {_address(self.app.connection_for_write(url)) for url in urls}

    def _own_broker(self, task: str, broker: Any) -> tuple[str, str | None]:
        """Return the broker type and the virtual host for a task's outbox row.

        The relay delivers only to the broker that the Celery app is configured with.
        Raises UsageError if ``broker`` is a connection to any other broker.
        """
        driver, *_, virtual_host = address = _address(broker)
        if address not in self._brokers:
            raise UsageError(
                f"task {task} is addressed to {broker.as_uri()}, but the relay delivers"
                " only to the app's own broker. To send it directly, outside the"
                " transaction, pass outbox=False"
            )
        # Give other tasks a made-up virtual host. Every version of the RabbitMQ sink
        # rejects a task for another virtual host, so none will publish them.
        return driver, {"amqp": virtual_host, **_MADE_UP_HOSTS}.get(driver)


class StrictOutboxAMQP(OutboxAMQP):
    """Raises NoTransaction for a task that is sent outside a transaction."""

    strict = True


class DelayedOutboxAMQP(OutboxAMQP):
    """Holds a task with a countdown or ETA in Postgres, where it can be cancelled."""

    delayed = True


class _OutboxProducer(Producer):  # type: ignore[misc]
    """A kombu producer for outbox tasks, which declares no queues or exchanges."""

    def maybe_declare(self, entity: object, *_more: object, **_options: object) -> None:
        """Remember a queue or exchange instead of declaring it at the broker.

        The Celery workers declare their own queues.
        """
        self.channel.declared.append(entity)


class _OutboxChannel:
    """Stands in for a broker channel, and passes each message to ``write``."""

    def __init__(
        self, write: Callable[[Message, list[Any]], None], event_exchange: str
    ) -> None:
        self.declared: list[Any] = []
        self._write = write
        self._event_exchange = event_exchange

    def prepare_message(
        self,
        body: bytes | str,
        priority: int | None = None,
        content_type: str | None = None,
        content_encoding: str | None = None,
        headers: dict[str, Any] | None = None,
        properties: dict[str, Any] | None = None,
    ) -> tuple[bytes, dict[str, Any]]:
        """Return the encoded body and the complete AMQP properties."""
        if isinstance(body, str):
            body = body.encode(content_encoding or "utf-8")
        properties = dict(properties or {})
        # Safe to omit, because workers also check the task's own expiry date.
        if int(properties.get("expiration") or 0) > MOST_MS:
            del properties["expiration"]
        return bytes(body), {
            "content_type": content_type,
            "content_encoding": content_encoding,
            "headers": headers,
            "priority": priority,
            **properties,
        }

    def basic_publish(
        self,
        message: tuple[bytes, dict[str, Any]],
        exchange: str,
        routing_key: str,
        **_options: object,
    ) -> None:
        """Write the message to the outbox."""
        body, properties = message
        # Monitoring events may have no listener, so they must not wait for a queue.
        is_mandatory = exchange != self._event_exchange
        prebuilt = Message(exchange, routing_key, body, properties, is_mandatory)
        self._write(prebuilt, self.declared)
