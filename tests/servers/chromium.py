"""A headless Chromium with one page, driven by its DevTools protocol over pipes."""

import asyncio
import base64
import contextlib
import json
import os
import shutil
import signal
import tempfile
from contextlib import AsyncExitStack
from typing import Any, Self
lazy from collections.abc import AsyncIterator

import pytest

_PROGRAMS = ("chromium-headless-shell", "chromium", "google-chrome")
_OPTIONS = (
    *("--headless", "--remote-debugging-pipe", "--no-first-run", "--hide-scrollbars"),
    *("--disable-gpu", "--disable-background-networking", "--disable-dev-shm-usage"),
)
# The browser reads commands from descriptor 3 and writes responses to 4.
_WITH_PIPES = 'exec "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1'
_LIMIT_S = 30.0
_LONGEST_ANSWER = 1 << 25


class Browser:
    """An async context manager for the browser; every command has a timeout.

    ``problems`` collects the errors and warnings on the page's console.
    """

    _stack: AsyncExitStack
    _process: asyncio.subprocess.Process

    def __init__(self) -> None:
        self.problems: list[str] = []
        self._number = 0
        self._session: dict[str, str] = {}

    async def __aenter__(self) -> Self:
        program = next(filter(None, map(shutil.which, _PROGRAMS)), None)
        if program is None:
            pytest.fail("no Chromium here: run tests/servers/install.sh", pytrace=False)
        async with AsyncExitStack() as stack:
            await self._start(program, stack)
            self._stack = stack.pop_all()
        return self

    async def _start(self, program: str, stack: AsyncExitStack) -> None:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        options = [*_OPTIONS, f"--user-data-dir={folder}"]
        if os.geteuid() == 0:
            options.append("--no-sandbox")
        self._process = await asyncio.create_subprocess_exec(
            *("sh", "-c", _WITH_PIPES, "sh", program, *options, "about:blank"),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            limit=_LONGEST_ANSWER,
            start_new_session=True,
        )
        stack.push_async_callback(self._end)
        targets = (await self.ask("Target.getTargets"))["targetInfos"]
        page = next(one["targetId"] for one in targets if one["type"] == "page")
        attached = await self.ask("Target.attachToTarget", targetId=page, flatten=True)
        self._session = {"sessionId": attached["sessionId"]}
        await self.ask("Log.enable")
        await self.ask("Runtime.enable")

    async def __aexit__(self, *_exc: object) -> None:
        await self._stack.aclose()

    async def _end(self) -> None:
        # Kill its child processes too, since they hold the pipes open.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        async with asyncio.timeout(_LIMIT_S):
            # In newer Pythons, wait() returns before the pipes are closed.
            await self._process.communicate(b"")

    async def ask(self, method: str, **parameters: Any) -> dict[str, Any]:
        """Send a DevTools command and return its result."""
        self._number += 1
        command = {"id": self._number, "method": method, "params": parameters}
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(command | self._session).encode() + b"\0")
        async with asyncio.timeout(_LIMIT_S):
            async for message in self._messages():
                if message.get("id") == self._number:
                    assert "error" not in message, message["error"]
                    result: dict[str, Any] = message["result"]
                    return result
        raise AssertionError("the browser has ended")

    async def _messages(self) -> AsyncIterator[dict[str, Any]]:
        assert self._process.stdout is not None
        while True:
            raw = await self._process.stdout.readuntil(b"\0")
            message = json.loads(raw[:-1])
            if message.get("method") in {"Log.entryAdded", "Runtime.exceptionThrown"}:
                self.problems.append(json.dumps(message["params"]))
            yield message

    async def look(self, *, width: int = 1000, dark: bool = False) -> None:
        """Set the viewport width, and the light or dark colour scheme."""
        await self.ask(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=800,
            deviceScaleFactor=1,
            mobile=False,
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        await self.ask("Emulation.setEmulatedMedia", features=[scheme])

    async def open(self, url: str) -> None:
        """Navigate to a URL."""
        await self.ask("Page.navigate", url=url)

    async def run(self, script: str) -> Any:
        """Return the value of an expression in the page."""
        answer = await self.ask(
            "Runtime.evaluate", expression=script, returnByValue=True, userGesture=True
        )
        assert "exceptionDetails" not in answer, answer["exceptionDetails"]
        return answer["result"].get("value")

    async def text(self, selector: str = "main") -> str:
        """Return an element's visible text; empty if there is no such element."""
        found = json.dumps(selector)
        return str(await self.run(f"document.querySelector({found})?.innerText ?? ''"))

    async def picture(self) -> bytes:
        """Return a PNG screenshot of the whole page."""
        size = (await self.ask("Page.getLayoutMetrics"))["cssContentSize"]
        clip = {"x": 0, "y": 0, "width": size["width"], "height": size["height"]}
        answer = await self.ask(
            "Page.captureScreenshot",
            clip=clip | {"scale": 1},
            captureBeyondViewport=True,
        )
        return base64.b64decode(answer["data"])
