"""Pulls, renews and acknowledges in a thread, so that no handler delays any of that.

A pull stays open until there are messages, or for up to a minute. It is not given less
time, because the messages of a lost reply block their keys until the ack deadline.

If the loop starts no message for five minutes, as when its handlers hang, the leases
that only wait are left to expire, so that another instance gets their keys. The keys
that it has started stay: their transactions hold locks, which would stop that instance.
"""

import logging
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import batched
from math import inf
from time import monotonic
from typing import Any, Final

lazy from google.api_core import exceptions
lazy from google.api_core.gapic_v1.routing_header import to_grpc_metadata
lazy from google.pubsub_v1 import PullRequest, PullResponse
lazy from grpc import StatusCode

from walferry.errors import UsageError
from walferry.inbox.brokers.pubsub import subscription

MAX_BYTES: Final = 16 << 20
"""No pull starts while this much is held. Google limits each reply to 10 MB."""

_MAX_PULLS: Final = 4
_MIN_COUNT: Final = 100
# Google's clients accept only 4 MiB from an emulator.
_BYTES_PER_PULL: Final = 2 << 20
# As in Google's client: a request is limited to 512 KB, and an id has about 200 bytes.
_IDS_PER_REQUEST: Final = 1000
_PULL_S: Final = 60.0
_REQUEST_S: Final = 5.0
_LAST_REPLIES_S: Final = 1.0
_ACKNOWLEDGE_EVERY_S: Final = 0.02
_CHECK_EVERY_S: Final = 60.0
_RETRY_S: Final = 1.0
_DEFAULT_DEADLINE_S: Final = 10
_STUCK_S: Final = 300.0
_log: Final = logging.getLogger("walferry.inbox")


class PubSubError(Exception):
    """Pub/Sub delivers nothing now, for a reason that can pass or be repaired."""


@dataclass(slots=True, eq=False)
class Lease:
    """What acknowledges a message."""

    ack_id: str
    ordering_key: str
    size_bytes: int
    is_started: bool = False
    is_finished: bool = False


@dataclass(slots=True)
class Checks:
    """What the checks of a subscription have found. It outlasts an operator's pause.

    Attributes:
        has_passed: whether any has passed. A defect that appears later can be repaired
            while the consumer waits.
        last_answer: the subscription as Pub/Sub last described it; None if Pub/Sub
            has since said that it does not exist.

    """

    has_passed: bool = False
    last_answer: Any = None


class Leases:
    """The thread runs until :meth:`close`. Only that and :meth:`wait` block.

    Attributes:
        has_answer: whether this thread's first check has passed or failed.

    """

    def __init__(
        self, client: Any, path: str, checks: Checks, *, allow_unordered: bool
    ) -> None:
        self._client, self._path, self._allow_unordered = client, path, allow_unordered
        # Unlike client.pull(), this can be cancelled, and does not wrap each message.
        self._pull = client.transport.grpc_channel.unary_unary(
            "/google.pubsub.v1.Subscriber/Pull",
            request_serializer=PullRequest.serialize,
            response_deserializer=PullResponse.pb().FromString,
        )
        self._changed = threading.Condition()
        self._pulls: set[Any] = set()
        self._held: dict[Lease, None] = {}  # in the order of delivery
        self._ready: list[tuple[Any, Lease]] = []
        self._bytes = self._unfinished = 0
        self._count, self._max_count = 1, _MIN_COUNT
        self._deadline_s = _DEFAULT_DEADLINE_S
        self._check_at, self._renew_at, self._acknowledge_at = -inf, inf, inf
        self._retry_at, self._stuck_at = -inf, inf
        self._may_pull = self._needs_new_pull = self._is_closing = False
        self._checks = checks
        self.has_answer = False
        self._fatal: Exception | None = None
        self._problem, self._problem_until = "", -inf
        self._thread = threading.Thread(
            target=self._run, name="walferry-pubsub", daemon=True
        )
        self._thread.start()

    def require_no_failure(self) -> None:
        """Raise what keeps messages from arriving. Only a PubSubError can pass."""
        if self._fatal:
            raise self._fatal
        if monotonic() < self._problem_until:
            raise PubSubError(self._problem)

    def wait(self, timeout_s: float) -> None:
        """Wait for messages, or for the result of the first check."""
        with self._changed:
            self._changed.wait_for(lambda: self.has_answer, 2 * _REQUEST_S)
            self._changed.wait_for(lambda: self._ready, timeout_s)

    def take(self, limit: int) -> list[tuple[Any, Lease]]:
        """Return the messages that have arrived, in order."""
        with self._changed:
            self._max_count = -(-_MIN_COUNT // limit) * limit  # whole batches
            ready, self._ready = self._ready, []
            if ready:
                self._unfinished += len(ready)
                self._changed.notify_all()
        return ready

    def start(self, lease: Lease) -> None:
        """Keep a message and its key until it is finished, however long that takes."""
        with self._changed:
            lease.is_started, self._stuck_at = True, monotonic() + _STUCK_S

    def finish(self, lease: Lease) -> None:
        """Acknowledge a message soon, because its key's next ones wait for that."""
        with self._changed:
            lease.is_finished = True
            self._unfinished -= 1
            # While the loop has other work, one request serves several messages.
            is_busy = self._unfinished or self._ready
            due = monotonic() + _ACKNOWLEDGE_EVERY_S if is_busy else -inf
            if due < self._acknowledge_at:
                self._acknowledge_at = due
                self._changed.notify_all()

    def close(self) -> None:
        """Acknowledge the finished messages, and give the others back."""
        with self._changed:
            self._is_closing = True
            self._changed.notify_all()
        self._thread.join(_LAST_REPLIES_S + 2 * _REQUEST_S)

    def _run(self) -> None:
        try:
            while self._wait_for_work():
                try:
                    self._work()
                except (exceptions.GoogleAPICallError, PubSubError) as error:
                    self._fail(error)
            # If this fails, the messages arrive again after their deadline.
            with suppress(exceptions.GoogleAPICallError):
                self._give_back()
        except Exception as error:  # noqa: BLE001 - the receiver raises it
            with self._changed:
                self._fatal, self.has_answer = error, True
                self._changed.notify_all()
        finally:
            for pull in self._pulls.copy():
                pull.cancel()

    def _wait_for_work(self) -> bool:
        with self._changed:
            while not (self._is_closing or self._wants_pull()):
                due = min(self._check_at, self._renew_at, self._acknowledge_at)
                if (wait_s := max(due, self._retry_at) - monotonic()) <= 0:
                    break
                self._changed.wait(wait_s)
            return not self._is_closing

    def _work(self) -> None:
        if monotonic() >= self._renew_at:
            self._renew()
        if monotonic() >= self._acknowledge_at:
            self._acknowledge()
        if monotonic() >= self._check_at:
            self._check()
        with self._changed:
            if self._wants_pull():
                self._start_pull()

    def _fail(self, error: Exception) -> None:
        """Pull nothing until the subscription has passed another check."""
        with self._changed:
            if isinstance(error, exceptions.NotFound):  # its successor may differ
                self._checks.last_answer = None
            self._may_pull, self._count = False, 1
            self._check_at = self._retry_at = monotonic() + _RETRY_S
            self._problem, self._problem_until = self._explain(error), inf
            self.has_answer = True
            self._changed.notify_all()

    def _explain(self, error: Exception) -> str:
        if isinstance(error, exceptions.NotFound):
            return (
                f"{self._path} does not exist: create it with 'cdc init --queue NAME'."
                f" If it was deleted or has expired, then {subscription.AUDIT}"
            )
        if isinstance(error, exceptions.PermissionDenied):
            return (
                f"{error.message} (the consumer needs both roles/pubsub.subscriber and"
                f" roles/pubsub.viewer on {self._path})"
            )
        return str(error)

    def _look_up(self) -> Any:
        try:
            found = self._checks.last_answer = self._client.get_subscription(
                subscription=self._path, retry=None, timeout=_REQUEST_S
            )
        except exceptions.ResourceExhausted:
            # Lookups share a quota with all programs in the project, and pulls do not.
            if (found := self._checks.last_answer) is None:
                raise
        return found

    def _check(self) -> None:
        found, has_passed = self._look_up(), self._checks.has_passed
        if defect := subscription.defect(found, allow_unordered=self._allow_unordered):
            raise PubSubError(defect) if has_passed else UsageError(defect)
        if not has_passed and (expiry := subscription.expiry(found)):
            _log.warning("%s", expiry)
        with self._changed:
            self._deadline_s = found.ack_deadline_seconds or _DEFAULT_DEADLINE_S
            self._check_at = monotonic() + _CHECK_EVERY_S
            self._may_pull = self._checks.has_passed = self.has_answer = True
            self._needs_new_pull = True
            if problem := subscription.deleted_topic(found):
                self._problem, self._problem_until = problem, inf
            else:  # an idle pull gives no answer, so only leave it the time to fail
                self._problem_until = min(self._problem_until, monotonic() + _RETRY_S)
            self._changed.notify_all()

    def _wants_pull(self) -> bool:
        # An open pull can be slow to notice the messages that an ack has released, and
        # one from before an outage may never get any.
        limit = _MAX_PULLS if self._needs_new_pull else 1
        has_room = not self._ready and self._bytes < MAX_BYTES
        return self._may_pull and has_room and len(self._pulls) < limit

    def _start_pull(self) -> None:
        pull = self._pull.future(
            PullRequest(subscription=self._path, max_messages=self._count),
            timeout=_PULL_S,
            metadata=[to_grpc_metadata({"subscription": self._path})],  # type: ignore[no-untyped-call]
        )
        self._needs_new_pull = False
        self._pulls.add(pull)
        pull.add_done_callback(self._end_pull)

    def _end_pull(self, pull: Any) -> None:
        """Take in a reply, in one of gRPC's threads."""
        with self._changed:
            self._pulls.remove(pull)
            self._changed.notify_all()
            if pull.cancelled():
                return
            if pull.code() is StatusCode.OK:
                self._hold(pull.result().received_messages)
            elif pull.code() is not StatusCode.DEADLINE_EXCEEDED:  # as an idle one may
                self._fail(exceptions.from_grpc_error(pull.exception()))  # type: ignore[no-untyped-call]

    def _hold(self, messages: Sequence[Any]) -> None:
        if not messages:
            return
        if not self._held:  # an idle loop had nothing to start
            self._stuck_at = monotonic() + _STUCK_S
        before = self._bytes
        for one in messages:
            message = one.message
            lease = Lease(one.ack_id, message.ordering_key, one.ByteSize())
            self._held[lease] = None
            self._ready.append((message, lease))
            self._bytes += lease.size_bytes
        self._renew_at = min(self._renew_at, monotonic() + self._deadline_s / 3)
        fitting = _BYTES_PER_PULL * len(messages) // (self._bytes - before)
        self._count = max(min(fitting, 4 * self._count, self._max_count), 1)

    def _acknowledge(self) -> None:
        with self._changed:
            leases, self._acknowledge_at = _finished_in_order(self._held), inf
        for some in batched(leases, _IDS_PER_REQUEST, strict=False):
            try:
                self._request(self._client.acknowledge, some)
            except exceptions.GoogleAPICallError:
                self._acknowledge_at = -inf
                raise
            with self._changed:
                for lease in some:
                    del self._held[lease]
                    self._bytes -= lease.size_bytes
                self._needs_new_pull = True

    def _renew(self) -> None:
        with self._changed:
            # If an ack keeps failing, a redelivery is the way out.
            finished = {*_finished_in_order(self._held)}
            leases = [one for one in self._held if one not in finished]
            # If none has started, a stored event's retry may hang, and lock any key.
            has_started = any(one.is_started and not one.is_finished for one in leases)
            if has_started and monotonic() >= self._stuck_at:
                leases = _of_started_keys(leases)
        started = monotonic()
        self._set_deadline(leases, self._deadline_s)
        with self._changed:
            self._renew_at = started + self._deadline_s / 3 if self._held else inf

    def _set_deadline(self, leases: Sequence[Lease], seconds: int) -> None:
        modify = self._client.modify_ack_deadline
        for some in batched(leases, _IDS_PER_REQUEST, strict=False):
            self._request(modify, some, ack_deadline_seconds=seconds)

    def _request(self, method: Any, leases: Iterable[Lease], **further: int) -> None:
        ids = [lease.ack_id for lease in leases]
        # With exactly-once delivery, this names the ids that have expired, and the
        # others take effect. Those messages arrive again, as duplicates.
        with suppress(exceptions.InvalidArgument):
            request = {"subscription": self._path, "ack_ids": ids, **further}
            method(request, retry=None, timeout=_REQUEST_S)

    def _give_back(self) -> None:
        """Return the unfinished messages, and whatever the open pulls then receive.

        Cancelling those first would not do: a server that has yet to notice that still
        hands them messages, which then wait for their deadline.
        """
        while True:
            self._acknowledge()
            with self._changed:
                leases, self._held = [*self._held], {}
            self._set_deadline(leases, 0)
            with self._changed:
                self._changed.wait_for(
                    lambda: self._held or not self._pulls, _LAST_REPLIES_S
                )
                if not self._held:
                    return


def _of_started_keys(leases: Sequence[Lease]) -> list[Lease]:
    """Return the started leases, and the others with their ordering keys."""
    keys = {one.ordering_key for one in leases if one.is_started} - {""}
    return [one for one in leases if one.is_started or one.ordering_key in keys]


def _finished_in_order(leases: Iterable[Lease]) -> list[Lease]:
    """Return the finished leases that follow no unfinished one with their key.

    With exactly-once delivery, Pub/Sub rejects an ack that is out of order.
    """
    finished, waiting = [], set()
    for lease in leases:
        if lease.is_finished and lease.ordering_key not in waiting:
            finished.append(lease)
        elif lease.ordering_key:
            waiting.add(lease.ordering_key)
    return finished
