"""The demo on an HTTP receiver of its own."""

import asyncio
import threading
from collections import deque
from contextlib import ExitStack
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import override

from cdc.demo.reader import Received
from cdc.demo.sinks.base import POLL_S, DemoSink, Say
from walferry.webhook import read_request
lazy from walferry import Message


class _Receiver(ThreadingHTTPServer):
    request_queue_size = 64

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        # Bounded, because `cdc demo --servers` never reads them.
        self.messages: deque[Message] = deque(maxlen=100_000)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: _Receiver

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.messages.append(read_request(self.headers, body, secrets=None))
        self.send_response_only(HTTPStatus.NO_CONTENT)
        self.end_headers()


class Http(DemoSink):
    """Runs a receiver in a thread, and takes its requests."""

    modules = ("aiohttp",)

    @override
    def start(self, servers: ExitStack, say: Say) -> dict[str, str]:
        say("starting an HTTP receiver")
        self._receiver = receiver = servers.enter_context(_Receiver())
        threading.Thread(target=receiver.serve_forever, daemon=True).start()
        servers.callback(receiver.shutdown)
        return {"CDC_HTTP_SINK__URL": f"http://127.0.0.1:{receiver.server_port}/"}

    @override
    async def read(self, received: Received) -> None:
        messages = self._receiver.messages
        while True:
            while messages:
                one = messages.popleft()
                received.add_encoded(one.headers, one.key)
            await asyncio.sleep(POLL_S)
