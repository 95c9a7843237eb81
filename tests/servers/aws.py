"""AWS's documented rules, and a gateway that adds them and faults to ElasticMQ."""

import asyncio
import io
import json
import re
import string
import threading
from collections import deque
from contextlib import asynccontextmanager

import aiohttp
from aiohttp import web

from cdc.demo.queues import take_messages
from walferry.inbox.message import read

PARTIAL, LOST, OMITTED = "partial failure", "lost response", "omitted entry"
_JSON = "application/x-amz-json-1.0"
_ALPHANUMERIC = string.ascii_letters + string.digits
_ILLEGAL = re.compile("[\0-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")


def broken_rules(entry):
    """Yield each rule of the API reference that a batch entry breaks."""
    attributes = entry.get("MessageAttributes", {})
    if len(attributes) > 10:
        yield "more than ten attributes"
    for name in attributes:
        if (
            len(name) > 256
            or set(name) - {*_ALPHANUMERIC, *"_-."}
            or "" in name.split(".")
            or name.lower().startswith(("aws.", "amazon."))
        ):
            yield f"attribute name {name!r}"
    for text in (entry["MessageBody"], *map(_text, attributes.values())):
        if not text or _ILLEGAL.search(text):
            yield f"text {text!r}"
    for name in {"MessageGroupId", "MessageDeduplicationId"} & entry.keys():
        illegal = set(entry[name]) - {*_ALPHANUMERIC, *string.punctuation}
        if illegal or not 1 <= len(entry[name]) <= 128:
            yield f"{name} {entry[name]!r}"


def size_of(entry):
    return len(entry["MessageBody"].encode()) + sum(
        len((name + value["DataType"] + _text(value)).encode())
        for name, value in entry.get("MessageAttributes", {}).items()
    )


def _text(attribute):
    return attribute.get("StringValue") or attribute.get("BinaryValue", "")


def refusal(code):
    status = 500 if code == "InternalError" else 400
    body = {"__type": f"com.amazonaws.sqs#{code}", "message": "injected"}
    return web.json_response(body, status=status, content_type=_JSON)


class SqsGateway:
    """Forwards to ElasticMQ what AWS would accept.

    Attributes:
        faults: for the next batches, PARTIAL, LOST, OMITTED or an error code.
        refuse: returns the error code for a request's headers and parameters, if any.
        size_limit: the ``MaximumMessageSize`` of every queue.
        batches: the number of entries in each batch that has reached the server.
        actions: the API actions that were requested.

    """

    def __init__(self, upstream):
        self._upstream = upstream
        self.faults = deque()
        self.refuse = lambda _headers, _parameters: None
        self.size_limit = 1 << 20
        self.batches = []
        self.actions = set()

    @asynccontextmanager
    async def listening(self):
        server = web.Server(self._handle, access_log=None)
        runner = web.ServerRunner(server, shutdown_timeout=0.1)
        await runner.setup()
        async with aiohttp.ClientSession() as self._session:
            try:
                await web.TCPSite(runner, "127.0.0.1", 0).start()
                self.port = runner.addresses[0][1]
                self.url = f"http://127.0.0.1:{self.port}"
                yield self
            finally:
                await runner.cleanup()

    async def _handle(self, request):
        if "x-amz-target" not in request.headers:  # another service, such as STS
            return web.Response(status=404)
        try:
            parameters = json.loads(await request.content.read())
        except ConnectionError:
            return web.Response(status=400)
        action = request.headers["x-amz-target"].partition(".")[2]
        self.actions.add(action)
        if code := self.refuse(request.headers, parameters):
            return refusal(code)
        if action == "SendMessageBatch":
            return await self._send_batch(request, parameters)
        status, body = await self._forward(request, parameters)
        if "Attributes" in body:
            body["Attributes"]["MaximumMessageSize"] = str(self.size_limit)
        return web.json_response(body, status=status, content_type=_JSON)

    async def _send_batch(self, request, parameters):
        fault = self.faults.popleft() if self.faults else None
        entries = parameters["Entries"]
        if fault == OMITTED:
            entries = entries[1:]
        elif fault not in {None, PARTIAL, LOST}:
            return refusal(fault)
        if sum(map(size_of, entries)) > 1 << 20:
            return refusal("BatchRequestTooLong")
        unlucky = entries[::2] if fault == PARTIAL else []
        codes = {entry["Id"]: "InternalError" for entry in unlucky} | {
            entry["Id"]: "InvalidParameterValue"
            for entry in entries
            if size_of(entry) > self.size_limit or any(broken_rules(entry))
        }
        status, body = 200, {}
        if kept := [entry for entry in entries if entry["Id"] not in codes]:
            status, body = await self._forward(request, parameters | {"Entries": kept})
            self.batches.append(len(kept))
        body["Failed"] = (body.get("Failed") or []) + [
            {"Id": own_id, "Code": code, "SenderFault": code != "InternalError"}
            for own_id, code in codes.items()
        ]
        if fault == LOST and request.transport:
            request.transport.abort()
        return web.json_response(body, status=status, content_type=_JSON)

    async def _forward(self, request, parameters):
        names = ("x-amz-target", "content-type", "authorization")
        headers = {name: request.headers[name] for name in names}
        data = aiohttp.BytesIOPayload(io.BytesIO(json.dumps(parameters).encode()))
        async with self._session.post(
            self._upstream, data=data, headers=headers
        ) as got:
            return got.status, json.loads(await got.read())


class QueueReader:
    """Empties a queue whenever it is asked, and remembers what it has received."""

    def __init__(self, client, url):
        self.url = url
        self.name = url.rpartition("/")[2]
        self.raw = []
        self._client = client
        self._lock = threading.Lock()

    async def messages(self):
        await asyncio.to_thread(self._drain)
        return [read(message) for message in self.raw]

    async def ids(self):
        return [message.header("id") for message in await self.messages()]

    def _drain(self):
        with self._lock:
            while messages := take_messages(self._client, self.url):
                self.raw += messages
