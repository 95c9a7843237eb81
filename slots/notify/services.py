"""Sends alarms in a service's own format, through the optional library Apprise."""

from __future__ import annotations

import logging
import re
import warnings
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from pydantic import SecretStr

from slots.errors import BadWebhook
from slots.notify.sent_files import digest
from slots.notify.transport import Answer
from slots.notify.urls import AS_JSON
from slots.state import Level

if TYPE_CHECKING:
    from collections.abc import Iterator

    from slots.notify.notice import Message

_LOGGERS: Final = (
    "apprise",
    "urllib3.connection",
    "urllib3.connectionpool",
    "urllib3.poolmanager",
    "urllib3.util.retry",
)
"""These log whole URLs, mostly at the debug level, which an application may enable."""

_STATUS: Final = re.compile(r"error=([345]\d\d)\b")
_CODE_BLOCK: Final = "```\n{}\n```"

_is_muted: Final = ContextVar("is_muted", default=False)


class AppriseService:
    """A destination that Apprise knows. Errors refer to the URL as ``what``."""

    def __init__(self, url: str, what: str) -> None:
        self.url = SecretStr(url)
        self._scheme = url.partition(":")[0].lower()
        self._plugin = _plugin_for(url, what)
        self.name = str(self._plugin.service_name)
        self.is_pager = self._scheme == "pagerduty"

    def send(self, message: Message, origin: str) -> Answer:
        plugin = self._plugin
        plugin.logger = log = _StatusLog()
        if self.is_pager:
            plugin.action = "resolve" if message.clears else "trigger"
            plugin.dedup = f"walferry-{digest(origin, *message.notice.key)}"
        body = message.sentence(plugin.body_maxlen - len(_CODE_BLOCK))
        is_markdown = plugin.notify_format == "markdown"
        if self._scheme == "discord":
            # It would read the __ in the names of two settings as underlining.
            body, is_markdown = _CODE_BLOCK.format(body), True
        kind = "failure" if message.notice.level is Level.CRITICAL else "warning"
        with _muted():
            is_accepted = plugin.notify(
                body=body,
                notify_type="success" if message.clears else kind,
                # The text is valid Markdown already, and not every dialect has escapes.
                body_format=None if is_markdown else "text",
            )
        if is_accepted:
            return Answer("accepted", is_accepted=True)
        if log.status:
            return Answer.of_status(log.status)
        return Answer("no connection, or no valid answer", is_uncertain=True)


class _StatusLog(logging.Logger):
    """Picks the HTTP status out of a plugin's warnings, the only place that has it."""

    def __init__(self) -> None:
        super().__init__("apprise", logging.WARNING)
        self.status = 0

    def handle(self, record: logging.LogRecord) -> None:
        if found := _STATUS.search(record.getMessage()):
            self.status = int(found[1])


def _plugin_for(url: str, what: str) -> Any:
    as_json = f"for walferry's own JSON, write it as {AS_JSON}https://host/path"
    if not url.lower().startswith("https:"):
        as_json = "a plain webhook is written as https://host/path"
    try:
        import apprise  # noqa: PLC0415 - optional, and slow to import
    except ImportError:
        raise BadWebhook(
            f"{what} needs Apprise, which is not installed",
            hint=f"pip install 'walferry[notify]'; {as_json}",
        ) from None
    # No images, which readers would load from GitHub. A redirect drops a POST's body.
    asset = apprise.AppriseAsset(
        app_id="walferry",
        app_desc="walferry",
        image_url_mask="",
        image_url_logo="",
        http_redirects=False,
    )
    try:
        # This imports every plugin, and some use deprecated modules.
        with _muted(), warnings.catch_warnings(action="ignore"):
            plugin = apprise.Apprise.instantiate(url, asset=asset)
    except Exception:  # noqa: BLE001 - its message may quote the URL
        plugin = None
    if plugin is None:
        raise BadWebhook(
            f"{what} is incomplete, or names no service that Apprise knows",
            hint=f"paste the whole URL, in quotes if it has an &; {as_json}",
        )
    return plugin


@contextmanager
def _muted() -> Iterator[None]:
    """Drop what the libraries log during this block, but not in other threads."""
    for name in _LOGGERS:
        logging.getLogger(name).addFilter(_is_audible)
    token = _is_muted.set(True)
    try:
        yield
    finally:
        _is_muted.reset(token)


def _is_audible(_record: logging.LogRecord) -> bool:
    return not _is_muted.get()
