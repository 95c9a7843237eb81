"""An HTTP server that returns scripted responses and records its requests."""

import json
import threading
import time
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
lazy from collections.abc import Iterator

_GATE_LIMIT_S = 10.0


class WebhookReceiver:
    """A webhook whose behaviour a test controls through its attributes.

    Attributes:
        answers: the status codes of the next responses; 200 after those.
        bodies: the request bodies received.
        heartbeats: the Unix times of the GET requests.
        heartbeat_answer: the body of the responses to those.
        gate: responses wait until this is set.
        url: its URL, with a secret in the path.

    """

    def __init__(self, secret: str) -> None:
        self.answers: list[int] = []
        self.bodies: list[dict[str, Any]] = []
        self.logins: list[str | None] = []
        self.heartbeats: list[float] = []
        self.heartbeat_answer = b"OK"
        self.gate = threading.Event()
        self.gate.set()
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                receiver.heartbeats.append(time.time())
                self.send_response(200)
                self.end_headers()
                self.wfile.write(receiver.heartbeat_answer)

            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                receiver.gate.wait(_GATE_LIMIT_S)
                receiver.logins.append(self.headers["Authorization"])
                receiver.bodies.append(json.loads(body))
                code = receiver.answers.pop(0) if receiver.answers else 200
                self.send_response(code)
                self.send_header("Location", "http://127.0.0.1:1/elsewhere")
                self.send_header("Content-Length", "0")
                self.end_headers()

            def log_message(self, *_arguments: Any) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self._server.server_port}/hook/{secret}"

    @contextmanager
    def serving(self) -> Iterator[WebhookReceiver]:
        """Serve during the block."""
        thread = threading.Thread(target=self._server.serve_forever, args=[0.05])
        thread.start()
        try:
            yield self
        finally:
            self.gate.set()
            self._server.shutdown()
            thread.join()
            self._server.server_close()
