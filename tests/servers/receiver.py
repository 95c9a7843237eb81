"""An HTTP endpoint on loopback that records what it accepts."""

from contextlib import asynccontextmanager
from typing import NamedTuple

from aiohttp import web


class Seen(NamedTuple):
    target: str
    headers: object
    body: bytes


class Receiver:
    """Responds with what ``respond`` returns for a request; 204 for None."""

    def __init__(self):
        self.url = ""
        self.requests = []
        self.ids = []

    async def respond(self, _seen):
        return None

    async def _handle(self, request):
        seen = Seen(request.raw_path, request.headers, await request.content.read())
        self.requests.append(seen)
        response = await self.respond(seen)
        if response is None:
            response = web.Response(status=204)
        if response.status < 300:
            self.ids.append(request.headers["webhook-id"])
        return response

    @asynccontextmanager
    async def listening(self, tls=None):
        server = web.Server(self._handle, access_log=None, handler_cancellation=True)
        runner = web.ServerRunner(server, shutdown_timeout=0.1)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
            self.port = runner.addresses[0][1]
            self.url = f"http{'s' * bool(tls)}://127.0.0.1:{self.port}"
            yield self
        finally:
            await runner.cleanup()
