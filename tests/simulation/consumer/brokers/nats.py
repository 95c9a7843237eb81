"""A NATS stream with one pull consumer, behind the product's own ``Connection``.

The server *pins* the first client to which it delivers, and serves only that one for
as long as it keeps pulling. The model needs an instance that uses asyncio.
"""

import asyncio
import json
from contextlib import asynccontextmanager
from copy import deepcopy
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import count
from types import SimpleNamespace

from tests.simulation.consumer.brokers.base import (
    GROUP,
    Broker,
    is_connected,
)
from tests.simulation.consumer.kernel import kernel
from tests.simulation.consumer.plan import EPOCH
from tests.simulation.consumer.runtime import in_thread
from walferry.inbox import NatsStream
from walferry.inbox.brokers.nats import reader
from walferry.jetstream.errors import ApiError, NoAnswer

_STREAM, _SUBJECT = "outbox", "orders"
_PIN_S, _ACK_WAIT_S = 5, 60


@dataclass
class _Pull:
    """A request for messages, which stays open at the server."""

    subscription: _Subscription
    reply_to: str
    pin: str | None
    left: int
    wants_none: bool
    until: float
    leader: int

    def end(self, status, description):
        self.left = 0
        headers = {"Status": status, "Description": description}
        self.subscription.deliver(subject=self.reply_to, reply="", headers=headers)


class Nats(Broker):
    """A message's sequence is its number in the stream, from 1."""

    client_error = NoAnswer

    def __init__(self, on_acknowledged):
        super().__init__(on_acknowledged)
        self.numbers, self._config = count(1), None
        self._messages = []  # each a record, and its Unix time in microseconds
        self._pin, self._pin_until, self._leader = None, 0, 0
        self._reset(1)
        reader.Connection = SimpleNamespace(open=self._connect)

    async def _connect(self, *_access, **_options):
        await in_thread(self.request, list)
        return _Connection(self)

    def source(self):
        url = "nats://simulated.invalid"
        return NatsStream(url, _SUBJECT, stream=_STREAM, durable=GROUP)

    def send(self, record):
        self._messages.append((record, int((EPOCH + kernel.read_clock()) * 1e6)))
        self.changed.notify()

    def backlog(self):
        return len(self._messages) - self._delivered

    def is_drained(self):
        return not (self.backlog() or self._pending)

    def rewind(self):
        self._reset(1)

    def is_bookmarked(self, _postgres):
        return bool(self._config) and "walferry.bookmark" in self._config["metadata"]

    def prepare_for_new_name(self):
        """A durable consumer belongs to one inbox, so the new name creates its own."""
        self._config = self._pin = None
        self._reset(1)

    def rebalance(self):
        """Give the consumer a new leader, which forgets the pin and the open pulls."""
        self._pin, self._leader = None, self._leader + 1
        self.changed.notify()

    def _reset(self, sequence):
        self._delivered, self._deliveries = sequence - 1, 0
        self._pending = {}  # sequence: when it was delivered
        self.changed.notify()

    def _current_pin(self):
        return self._pin if kernel.now < self._pin_until else None

    def answer(self, subject, request):
        """Answer a request to the JetStream API."""
        match subject.split(".")[:2]:
            case "STREAM", "INFO":
                return self._stream_info()
            case "STREAM", "MSG":
                return self._message_info(request["seq"])
            case "CONSUMER", "CREATE":
                self._configure(request["config"], request["action"])
            case "CONSUMER", "RESET":
                kernel.note("resets the consumer to", request["seq"])
                self._reset(request["seq"])
            case "CONSUMER", "UNPIN":
                self._pin = None
                self.changed.notify()
        return self._consumer_info()

    def _time_of(self, sequence):
        time_us = self._messages[sequence - 1][1] if sequence else 0
        epoch = datetime.fromtimestamp(0, UTC)
        return (epoch + timedelta(microseconds=time_us)).isoformat()

    def _stream_info(self):
        last = len(self._messages)
        return {
            "config": {"name": _STREAM, "retention": "limits", "subjects": [_SUBJECT]},
            "state": {
                "first_seq": min(last, 1),
                "last_seq": last,
                "last_ts": self._time_of(last),
            },
        }

    def _message_info(self, sequence):
        if sequence > len(self._messages):
            raise ApiError(10037, 404, "no message found")
        return {"message": {"time": self._time_of(sequence)}}

    def _configure(self, config, action):
        if self._config and action == "create":
            raise ApiError(10148, 400, "consumer already exists")
        self._config = json.loads(json.dumps(config)) | {"name": GROUP}
        kernel.note("stores", self._config["metadata"])

    def _consumer_info(self):
        if not self._config:
            raise ApiError(10014, 404, "consumer not found")
        first_open = min(self._pending, default=self._delivered + 1)
        return {
            "stream_name": _STREAM,
            "name": GROUP,
            "created": 0,
            "config": deepcopy(self._config),
            "priority_groups": [{"pinned_client_id": self._current_pin()}],
            "delivered": {"consumer_seq": self._deliveries},
            "ack_floor": {"stream_seq": first_open - 1},
            "num_pending": self.backlog(),
        }

    def acknowledge(self, sequence):
        self.on_acknowledged(self._messages[sequence - 1][0].event)
        self._pending.pop(sequence, None)

    def serve(self, subscription, request, reply_to):
        """Deliver messages for a pull, until it is complete or ends otherwise."""
        pull = _Pull(
            subscription,
            reply_to,
            pin=request["id"] or None,
            left=request["batch"],
            wants_none=request["max_bytes"] == 1,
            until=kernel.now + request["expires"] / 1e9,
            leader=self._leader,
        )
        if pull.pin and pull.pin == self._current_pin():
            self._pin_until = kernel.now + _PIN_S

        def can_answer():
            is_allowed = self._current_pin() in {None, pull.pin}
            return self._refusal(pull) or (is_allowed and self._next_sequence())

        while pull.left:
            if not kernel.wait(self.changed, can_answer, pull.until - kernel.now):
                pull.end(408, "Request Timeout")
            elif subscription.is_active():
                self._answer_pull(pull)
            else:
                break

    def _answer_pull(self, pull):
        if refusal := self._refusal(pull):
            pull.end(*refusal)
            return
        if not pull.pin:
            pull.pin = self._pin = f"pin{next(self.numbers)}"
            self._pin_until = kernel.now + _PIN_S
        if pull.wants_none:
            pull.end(409, "Message Size Exceeds MaxBytes")
        else:
            self._deliver(pull, self._next_sequence())

    def _refusal(self, pull):
        if pull.leader != self._leader:
            return 409, "Leadership Change"
        if pull.pin and pull.pin != self._current_pin():
            return 423, "Nats-Wrong-Pin-Id"
        return None

    def _next_sequence(self):
        """Return the first overdue message, or else the next one; None without any."""
        since = kernel.now - _ACK_WAIT_S
        overdue = [sequence for sequence, at in self._pending.items() if at < since]
        return min(overdue, default=self._delivered + 1 if self.backlog() else None)

    def _deliver(self, pull, sequence):
        (event, headers), time_us = self._messages[sequence - 1]
        kernel.note("delivers", event.id, "to", pull.subscription.process.name)
        self._delivered = max(self._delivered, sequence)
        self._deliveries += 1
        self._pending[sequence] = kernel.now
        pull.left -= 1
        numbers = f"{sequence}.{self._deliveries}.{time_us}000.{self.backlog()}"
        pull.subscription.deliver(
            subject=_SUBJECT,
            reply=f"$JS.ACK.{_STREAM}.{GROUP}.1.{numbers}",
            data=b"{}",
            headers=headers | {"cdc.key": event.key, "Nats-Pin-Id": pull.pin},
        )


class _Subscription:
    def __init__(self, on_reply):
        self._on_reply, self._loop = on_reply, asyncio.get_running_loop()
        self.process, self.has_ended = kernel.process, False

    def is_active(self):
        return not (self.has_ended or self.process.is_dead)

    def deliver(self, **fields):
        def receive():
            self._loop.create_task(self._on_reply(SimpleNamespace(**fields)))

        if self.is_active() and is_connected(self.process):
            self._loop.call_soon_threadsafe(receive)

    async def unsubscribe(self):
        self.has_ended = True


class _Connection:
    failure, shown, max_payload = None, "NATS", 1 << 20

    def __init__(self, server):
        self._server, self._subscription = server, None

    async def api(self, subject, request=None):
        server = self._server
        return await in_thread(server.request, lambda: server.answer(subject, request))

    def new_inbox(self):
        return f"inbox{next(self._server.numbers)}"

    async def subscribe(self, _subject, on_reply):
        self._subscription = _Subscription(on_reply)
        return self._subscription

    async def publish(self, subject, data=b"", reply=""):
        """Send a pull, which has a subject for replies, or an acknowledgement."""
        kernel.require_alive()
        if not is_connected(kernel.process):
            raise NoAnswer("no answer")
        if reply:
            pull = self._subscription, json.loads(data), reply
            latency_s = kernel.plan.latency_s
            kernel.spawn(lambda: self._server.serve(*pull), after_s=latency_s)
        else:
            self._server.acknowledge(int(subject.split(".")[5]))

    @asynccontextmanager
    async def limit(self, timeout_s=5):
        try:
            async with asyncio.timeout(timeout_s):
                yield
        except TimeoutError:
            raise NoAnswer("no answer") from None

    async def close(self):
        if self._subscription:
            await self._subscription.unsubscribe()
