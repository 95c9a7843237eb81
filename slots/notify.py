"""Sends alarm changes to the log and to a webhook, without delaying the watch.

A webhook URL is a secret, since anyone who has it can post. Messages and logs show only
its host.
"""

from __future__ import annotations

import asyncio
import base64
import http.client
import json
import string
import urllib.error
import urllib.request
from typing import TYPE_CHECKING, Any, Final, Protocol
from urllib.parse import quote, unquote_to_bytes, urlsplit

import structlog

from slots.alarm_tracker import AlarmState
from slots.errors import BadWebhook, runbook
from slots.state import Level
from slots.tls import client_context

if TYPE_CHECKING:
    from typing import Self

    from pydantic import SecretStr

    from slots.alarm_tracker import Change

QUEUE_LIMIT: Final = 100
"""The most alarm changes to queue. Further ones are dropped and counted, because the
webhook is evidently down.
"""

RETRY_DELAYS_S: Final = (1.0, 5.0, 15.0)
TIMEOUT_S: Final = 5.0
SHUTDOWN_GRACE_S: Final = 5.0
"""How long shutdown waits for queued alarms to be sent."""

_TOO_MANY_REQUESTS: Final = 429
_SERVER_ERROR: Final = 500

_log = structlog.get_logger("slots.alarms")


class AlarmSink(Protocol):
    """A destination for alarm changes."""

    def deliver(self, change: Change, server: str) -> None:
        """Accept an alarm change; must neither block nor raise."""
        ...


def sentence(change: Change, server: str) -> str:
    """Describe in one line an alarm that was raised, changed level or cleared."""
    alarm = change.alarm
    subject = f"slot {alarm.slot_name}" if alarm.slot_name else "replication slots"
    where = f"{subject} at {server}"
    if change.state is AlarmState.CLEARED:
        return f"CLEARED {alarm.kind}: {where}"
    return f"{alarm.level.name} {alarm.kind}: {where}: {alarm.text}. {alarm.remedy}"


def document(change: Change, server: str) -> dict[str, Any]:
    """Return the webhook body for an alarm change; chat services show its ``text``."""
    alarm = change.alarm
    return {
        "text": sentence(change, server),
        "state": change.state.value,
        "alarm": alarm.kind.value,
        "level": alarm.level.word,
        "was": change.was.word,
        "server": server,
        "slot_name": alarm.slot_name or None,
        "slot_type": alarm.slot_type or None,
        "database": alarm.database or None,
        "detail": alarm.text,
        "remedy": alarm.remedy,
        "runbook": runbook(alarm.kind.alert.lower()),
        "since": alarm.since.isoformat(),
        "at": change.at.isoformat(),
    }


class AlarmLog:
    """Writes alarm changes to the log."""

    def deliver(self, change: Change, server: str) -> None:
        """Log the change at a level that matches its severity."""
        alarm = change.alarm
        facts = {
            "alarm": alarm.kind.value,
            # "level" is reserved for the log level.
            "alarm_level": alarm.level.word,
            "slot": alarm.slot_name or None,
            "server": server,
        }
        if change.state is AlarmState.CLEARED:
            _log.info("alarm_cleared", **facts)
            return
        write = _log.error if alarm.level is Level.CRITICAL else _log.warning
        facts |= {"detail": alarm.text, "remedy": alarm.remedy}
        write("alarm_raised", **facts, runbook=runbook(alarm.kind.alert.lower()))


class Webhook:
    """Posts alarm changes to a URL in order; runs inside ``async with``.

    ``failed`` counts the changes that could not be sent.
    """

    def __init__(self, url: SecretStr) -> None:
        self._url = url
        self._host = _host_of(url.get_secret_value())
        self._queue: asyncio.Queue[dict[str, Any]] = asyncio.Queue(QUEUE_LIMIT)
        self._task: asyncio.Task[None] | None = None
        self.failed = 0

    async def __aenter__(self) -> Self:
        self._task = asyncio.create_task(self._deliver(), name="webhook")
        return self

    async def __aexit__(self, *_exc: object) -> None:
        try:
            async with asyncio.timeout(SHUTDOWN_GRACE_S):
                await self._queue.join()
        except TimeoutError:
            _log.warning("webhook_not_delivered", changes=self._queue.qsize() + 1)
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def deliver(self, change: Change, server: str) -> None:
        """Queue an alarm change for posting, or drop it if the queue is full."""
        try:
            self._queue.put_nowait(document(change, server))
        except asyncio.QueueFull:
            self.failed += 1
            _log.warning("webhook_too_slow", host=self._host, failed=self.failed)

    async def _deliver(self) -> None:
        while True:
            body = json.dumps(await self._queue.get()).encode()
            try:
                await self._post(body)
            finally:
                self._queue.task_done()

    async def _post(self, body: bytes) -> None:
        reason = ""
        for delay_s in (0.0, *RETRY_DELAYS_S):
            await asyncio.sleep(delay_s)
            reason, may_pass = await asyncio.to_thread(self._send, body)
            if not reason:
                return
            if not may_pass:
                break
        self.failed += 1
        _log.warning(
            "webhook_failed", host=self._host, reason=reason, failed=self.failed
        )

    def _send(self, body: bytes) -> tuple[str, bool]:
        """Post once; return the error (empty on success) and whether to retry."""
        try:
            request = _request(self._url.get_secret_value(), body)
            with _OPENER.open(request, timeout=TIMEOUT_S):
                return "", False
        except urllib.error.HTTPError as exc:
            exc.close()
            may_pass = exc.code == _TOO_MANY_REQUESTS or exc.code >= _SERVER_ERROR
            return f"HTTP status {exc.code}", may_pass
        except urllib.error.URLError as exc:
            return type(exc.reason).__name__, True
        except Exception as exc:  # noqa: BLE001 - the response may be anything
            # Omit the message: http.client's errors can quote the URL.
            return type(exc).__name__, True


def _request(url: str, body: bytes) -> urllib.request.Request:
    """Build the POST; credentials in the URL become HTTP Basic authentication."""
    parts = urlsplit(url.strip())
    headers = {"Content-Type": "application/json", "User-Agent": "walferry"}
    login, _, host = parts.netloc.rpartition("@")
    if login:
        pair = unquote_to_bytes(login if ":" in login else f"{login}:")
        headers["Authorization"] = f"Basic {base64.b64encode(pair).decode()}"
    # http.client rejects spaces and non-ASCII text, which a browser would encode.
    parts = parts._replace(
        netloc=host,
        path=quote(parts.path, safe=string.punctuation),
        query=quote(parts.query, safe=string.punctuation),
    )
    return urllib.request.Request(parts.geturl(), data=body, headers=headers)  # noqa: S310 - http(s) only, see _host_of


def _host_of(url: str) -> str:
    try:
        parts = urlsplit(url.strip())
        _ = parts.port  # invalid when a password has an unencoded / ? or #
        host = parts.hostname if parts.scheme in {"http", "https"} else None
    except ValueError:  # its message quotes the URL
        host = None
    if not host:
        raise BadWebhook("the webhook address is not a valid http(s) URL")
    return host


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *_arguments: Any) -> None:
        """Do not follow redirects, which would drop the POST body."""


class _VerifiedHttps(urllib.request.HTTPSHandler):
    def https_open(self, req: urllib.request.Request) -> http.client.HTTPResponse:
        """Send an HTTPS request, verifying the server's certificate.

        The TLS context is built here, because loading the certificate authorities at
        import would slow every start.
        """
        return self.do_open(http.client.HTTPSConnection, req, context=client_context())


_OPENER: Final = urllib.request.build_opener(_NoRedirect, _VerifiedHttps)
