"""What the HTTP sink sends, and how it handles a real server's responses."""

import asyncio
import re
import socket
import ssl
import time
from contextlib import asynccontextmanager, closing, suppress

import psutil
import pytest
from aiohttp import web
from standardwebhooks import Webhook

from cdc.errors import RecordRefused, SinkUnavailable, SinkUncertain
from cdc.outbox import batch_of
from cdc.sinks.http import client
from cdc.sinks.http.settings import HttpSinkSettings
from cdc.sinks.http.sink import HttpSink
from tests.servers.certificates import make_certificate
from tests.servers.receiver import Receiver
from tests.unit.cdc.sinks.http.test_request import NEW, OLD, event
from tests.waiting import eventually
from walferry.webhook import read_request


@pytest.fixture
async def receiver():
    async with Receiver().listening() as listening:
        yield listening


def sink_for(url, **settings):
    return HttpSink(HttpSinkSettings(url=url, **settings))


async def test_row_values_cannot_inject_headers_and_each_secret_verifies_the_request(
    receiver, monkeypatch
):
    async with Receiver().listening() as proxy:
        monkeypatch.setenv("HTTP_PROXY", proxy.url)
        headers = [("host", b"x"), ("authorization", b"y"), ("a\r\nb", b"\xff\r\n %41")]
        sent = event(*headers, event_id="a.b c", key="a/b?c#é".encode(), value=b"\xff")
        async with sink_for(
            receiver.url + "/in/{key}?token=1",
            signing_secrets=f"{NEW}, {OLD}",
            authorization="Bearer ours\n",
        ) as sink:
            await sink.send(sent)

    (seen,) = receiver.requests
    assert not proxy.requests
    assert seen.target == "/in/a%2Fb%3Fc%23%C3%A9?token=1"
    assert seen.headers.getall("host") == [f"127.0.0.1:{receiver.port}"]
    assert seen.headers.getall("authorization") == ["Bearer ours"]
    assert seen.headers["idempotency-key"] == '"a%2Eb%20c"'
    for secret in (NEW, OLD):
        Webhook(secret).verify(seen.body, dict(seen.headers), json_parse=False)
        message = read_request(seen.headers, seen.body, secrets=secret)
        assert (message.topic, message.key, message.value) == sent[1:4]
        assert set(message.headers) >= set(sent.headers)


@pytest.mark.parametrize(
    "value", [None, b"", b"x" * (3 << 20)], ids=["null", "0", "3M"]
)
async def test_payload_arrives_unchanged(receiver, value):
    async with sink_for(receiver.url) as sink:
        await sink.send(event(value=value))

    (seen,) = receiver.requests
    assert read_request(seen.headers, seen.body, secrets=None).value == value


@pytest.mark.parametrize("status", [302, 307])
async def test_redirect_is_not_followed_and_no_cookie_is_kept(receiver, status):
    async def redirect(_seen):
        headers = {"location": f"{receiver.url}/moved", "set-cookie": "a=b"}
        return web.Response(status=status, headers=headers)

    receiver.respond = redirect
    async with sink_for(f"http://localhost:{receiver.port}/s3cret") as sink:
        for _ in range(2):
            with pytest.raises(SinkUncertain, match=str(status)) as caught:
                await sink.send(event())

    assert [one.target for one in receiver.requests] == ["/s3cret"] * 2
    assert "cookie" not in receiver.requests[1].headers
    assert "s3cret" not in str(caught.value)


async def test_retry_after_header_delays_the_retry_and_the_idempotency_key_is_kept(
    receiver,
):
    times = []

    async def throttle(_seen):
        times.append(time.monotonic())
        status = 429 if len(times) == 1 else 200
        return web.Response(status=status, headers={"retry-after": "2"})

    receiver.respond = throttle
    async with sink_for(receiver.url) as sink:
        await (await sink.publish(batch_of([event()])))

    assert times[1] - times[0] >= 1.99
    assert len({one.headers["idempotency-key"] for one in receiver.requests}) == 1


@pytest.mark.parametrize("status", [400, 413, 414, 422, 431])
@pytest.mark.parametrize("size", [4, 7500])
async def test_refused_event_is_not_sent_without_its_headers(receiver, status, size):
    async def refuse(_seen):
        return web.Response(status=status)

    receiver.respond = refuse
    async with sink_for(receiver.url) as sink:
        with pytest.raises((RecordRefused, SinkUncertain)):
            await sink.send(event(("tenant", b"x" * size)))

    (seen,) = receiver.requests
    assert seen.headers["walferry-header-tenant"] == "x" * size


async def test_endless_body_is_cut_off_and_invalid_response_is_an_unknown_outcome():
    replies = [b"HTTP/1.1 200 OK\r\n\r\n" + b"x" * 100_000, b"garbage\r\n\r\n"]

    async def reply(reader, writer):
        try:
            if await reader.read(1):
                writer.write(replies.pop(0))
                await reader.read()
        except ConnectionError:
            pass
        finally:
            writer.close()

    async with await asyncio.start_server(reply, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        async with sink_for(f"http://127.0.0.1:{port}/s3cret") as sink:
            await sink.send(event())
            with pytest.raises(SinkUncertain) as caught:
                await sink.send(event())

    assert "s3cret" not in str(caught.value)


@asynccontextmanager
async def scripted(*replies):
    """Answer each request's head, without reading its body; count the connections."""
    waiting, connections = list(replies), []

    async def reply(reader, writer):
        connections.append(writer)
        with suppress(ConnectionError, EOFError):
            while waiting and await reader.readuntil(b"\r\n\r\n"):
                writer.write(waiting[0])
                if b" 413 " in waiting.pop(0):
                    return

    async with await asyncio.start_server(reply, "127.0.0.1", 0) as server:
        try:
            port = server.sockets[0].getsockname()[1]
            async with sink_for(f"http://127.0.0.1:{port}") as sink:
                yield sink, connections
        finally:
            for writer in connections:
                writer.transport.abort()


NO_CONTENT = b"HTTP/1.1 204 No Content\r\n\r\n"


async def test_connection_is_reused_after_each_kind_of_response():
    replies = [
        b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
        b"HTTP/1.1 103 Early Hints\r\n\r\n" + NO_CONTENT,
        b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n",
    ]
    async with scripted(*replies, NO_CONTENT) as (sink, connections):
        for _ in replies:
            await sink.send(event())
        assert len(connections) == 2  # the first is the probe
        await sink.send(event())
        assert len(connections) == 3


async def test_connection_is_replaced_after_a_server_error_and_when_it_is_old(
    monkeypatch,
):
    gone = b"HTTP/1.1 502 Gone\r\ncontent-length: 0\r\n\r\n"
    async with scripted(gone, NO_CONTENT, NO_CONTENT) as (sink, connections):
        with pytest.raises(SinkUncertain):
            await sink.send(event())
        monkeypatch.setattr(client, "MAX_AGE_S", 0)
        for _ in range(2):
            await sink.send(event())

        assert len(connections) == 4  # the first is the probe


@pytest.mark.parametrize(
    "head",
    [
        b"OK\r\ncontent-security-policy: " + b"x" * 20_000,
        b"OK" + b"\r\nset-cookie: a=b" * 300,
        b"OK" * 10_000,
    ],
    ids=["long header", "many headers", "long reason"],
)
async def test_response_with_a_large_head_is_accepted(head):
    async with scripted(b"HTTP/1.1 204 %s\r\n\r\n" % head) as (sink, _):
        await sink.send(event())


@pytest.mark.parametrize("size", [10, 1 << 20])
async def test_put_that_aiohttp_repeats_keeps_its_body(size):
    bodies, value = [], b"x" * size

    async def drop_the_second(reader, writer):
        with closing(writer), suppress(ConnectionError, EOFError):
            while head := await reader.readuntil(b"\r\n\r\n"):
                length = re.search(rb"(?i)content-length: (\d+)", head)[1]
                bodies.append(await reader.readexactly(int(length)))
                if len(bodies) == 2:
                    return
                writer.write(NO_CONTENT)

    async with await asyncio.start_server(drop_the_second, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with sink_for(url, method="PUT", timeout_s=10) as sink:
            for _ in range(2):
                await (await sink.publish(batch_of([event(value=value)])))

    assert bodies == [value] * 3


async def test_fixed_headers_are_sent_and_a_listed_status_counts_as_delivered(receiver):
    async def conflict(_seen):
        return web.Response(status=409)

    receiver.respond = conflict
    fixed = '{"X-API-Key": "a b", "User-Agent": "shop"}'
    async with sink_for(receiver.url, headers=fixed, delivered_statuses=409) as sink:
        await sink.send(event(("X-API-Key", b"from a row")))

    (seen,) = receiver.requests
    assert seen.headers.getall("x-api-key") == ["a b"]
    assert seen.headers.getall("user-agent") == ["shop"]


async def test_receiver_may_reject_a_large_body_without_reading_it():
    too_large = b"HTTP/1.1 413 Too Large\r\ncontent-length: 0\r\n\r\n"
    async with scripted(too_large, NO_CONTENT) as (sink, _):
        with pytest.raises(RecordRefused, match="413"):
            await sink.send(event(value=b"x" * (64 << 20)))
        await sink.send(event())


async def test_upload_to_a_hung_receiver_leaves_no_socket_open():
    def local_ends(port):
        sockets = psutil.Process().net_connections()
        return [one for one in sockets if one.raddr and one.raddr.port == port]

    with socket.create_server(("127.0.0.1", 0)) as hung:
        port = hung.getsockname()[1]
        async with sink_for(f"http://127.0.0.1:{port}") as sink:
            sending = asyncio.create_task(sink.send(event(value=b"x" * (64 << 20))))
            await eventually(lambda: local_ends(port))
            await asyncio.wait([sending], timeout=0.5)
            sending.cancel()

            await eventually(lambda: not local_ends(port))


async def test_late_response_is_not_mistaken_for_that_of_the_next_request(receiver):
    is_abandoned = asyncio.Event()

    async def late(seen):
        await is_abandoned.wait()
        return web.Response(status=200 if seen.body == b"first" else 413)

    receiver.respond = late
    async with sink_for(receiver.url) as sink:
        first = asyncio.create_task(sink.send(event(value=b"first")))
        await eventually(lambda: receiver.requests)
        first.cancel()
        await asyncio.wait([first])
        is_abandoned.set()
        with pytest.raises(RecordRefused):
            await sink.send(event(value=b"second"))


async def test_token_file_is_reread(receiver, tmp_path):
    file = tmp_path / "token"
    sink = sink_for(receiver.url, authorization_file=file)
    with pytest.raises(SinkUnavailable, match="AUTHORIZATION_FILE"):
        await sink.connect()

    async def sends(expected):
        await sink.send(event())
        return receiver.requests[-1].headers["authorization"] == expected

    file.write_bytes(b"\xef\xbb\xbfone\r\n")
    async with sink:
        assert await sends("Bearer one")
        file.write_text("Basic two")
        await eventually(lambda: sends("Basic two"))


async def test_private_ca_is_trusted_only_if_configured(tmp_path):
    certificate = make_certificate(tmp_path)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    async with Receiver().listening(tls) as receiver:
        with pytest.raises(SinkUnavailable) as caught:
            await sink_for(receiver.url).connect()
        assert "CDC_HTTP_SINK__CAFILE" in caught.value.hint
        async with sink_for(receiver.url, cafile=certificate.ca_file) as sink:
            await sink.send(event())

    assert receiver.ids == ["e1"]


@pytest.fixture
def mutual_tls(tmp_path):
    """A server context that accepts only the certificate named client."""
    for name in ("server", "client", "stranger"):
        make_certificate(tmp_path, name)
    tls = ssl.create_default_context(
        ssl.Purpose.CLIENT_AUTH, cafile=tmp_path / "client.crt"
    )
    tls.verify_mode = ssl.CERT_REQUIRED
    tls.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    return tls


def sink_with_certificate(url, folder, name):
    files = {"certfile": folder / f"{name}.crt", "keyfile": folder / f"{name}.key"}
    return sink_for(url, cafile=folder / "server.crt", **files if name else {})


async def test_client_certificate_is_presented(mutual_tls, tmp_path):
    async with Receiver().listening(mutual_tls) as receiver:
        async with sink_with_certificate(receiver.url, tmp_path, "client") as sink:
            await sink.send(event())
        # This server closes the connection without saying why.
        async with sink_with_certificate(receiver.url, tmp_path, "") as sink:
            with pytest.raises((SinkUncertain, SinkUnavailable)):
                await sink.send(event())

    assert receiver.ids == ["e1"]


@pytest.mark.parametrize("name", ["", "stranger"])
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_refused_client_certificate_is_named(mutual_tls, tmp_path, name, version):
    async def refuse_with_alert(reader, writer):
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        session = mutual_tls.wrap_bio(incoming, outgoing, server_side=True)
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(4096):
                incoming.write(data)
                with suppress(ssl.SSLError):
                    session.do_handshake()
                writer.write(outgoing.read())

    mutual_tls.maximum_version = version
    async with await asyncio.start_server(refuse_with_alert, "127.0.0.1", 0) as server:
        url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(SinkUnavailable) as caught:
            async with sink_with_certificate(url, tmp_path, name) as sink:
                await sink.send(event())

    assert "CDC_HTTP_SINK__CERTFILE" in caught.value.hint


async def test_timeout_suggests_a_longer_limit(receiver):
    may_respond = asyncio.Event()

    async def respond(_seen):
        await may_respond.wait()

    receiver.respond = respond
    async with sink_for(receiver.url, timeout_s=0.3) as sink:
        await sink.publish(batch_of([event()]))

        def suggested():
            remedies = " ".join(one.remedy for one in sink.troubles)
            return re.search(r"CDC_HTTP_SINK__TIMEOUT_S=([\d.]+)", remedies)

        longer = (await eventually(suggested))[1]

    may_respond.set()
    async with sink_for(receiver.url, timeout_s=longer) as patient:
        await (await patient.publish(batch_of([event()])))
    assert patient.timeout_s > sink.timeout_s
    assert receiver.ids
