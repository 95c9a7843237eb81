"""Logins, TLS, permissions and time limits of the connection to NATS."""

import asyncio
import contextlib
import json
import signal
import traceback
from urllib.parse import quote

import pytest

from cdc.local import PortLease
from tests.servers.certificates import make_certificate
from tests.servers.nats import tls_config
from tests.servers.nats_accounts import Operator, key_pair
from walferry.jetstream import errors, headers
from walferry.jetstream.access import Access
from walferry.jetstream.connection import Connection

pytestmark = pytest.mark.nats

SECRET = "s3cr3t/@,:%é"  # noqa: S105
ESCAPED = quote(SECRET, "")


def url_of(server, login="", scheme="nats"):
    return f"{scheme}://{login}{'@' * bool(login)}127.0.0.1:{server.port}"


async def works(url, **options):
    async with await Connection.open(Access(url, **options)) as connection:
        return "limits" in await connection.api("INFO")


async def fails(kind, url, **options):
    """Return the error with its remedy, and check that no traceback has the secret."""
    with pytest.raises(kind) as raised:
        await works(url, **options)
    shown = "".join(traceback.format_exception(raised.value)) + raised.value.remedy
    assert "s3cr3t" not in shown
    return f"{raised.value}: {raised.value.remedy}"


@pytest.mark.parametrize(
    ("config", "user"), [('user: me, password: "{}"', "me"), ('token: "{}"', "")]
)
async def test_password_or_token_logs_in(private_nats, tmp_path, config, user):
    server = private_nats(f"authorization {{ {config.format(SECRET)} }}")
    login = f"{user}:{ESCAPED}".lstrip(":")
    file = tmp_path / "secret"
    file.write_text(f"\ufeff{SECRET}\r\n", "utf-8")

    with PortLease() as down:
        assert await works(f"{url_of(down, login)},{url_of(server, login)}")
        wrong = f"{url_of(down, login + 'x')},{url_of(server, login + 'x')}"
        assert f":{server.port}" in await fails(errors.LoginFailed, wrong)
        assert f":{down.port}" in await fails(errors.Unavailable, url_of(down, login))
    assert await works(url_of(server, user), password_file=file)
    await fails(errors.LoginFailed, server.url)
    await fails(errors.MissingFile, server.url, password_file=SECRET)


async def test_creds_file_logs_in_to_an_operators_account(private_nats, tmp_path):
    operator, file = Operator(), tmp_path / "user.creds"
    server = private_nats(operator.config)
    creds = operator.creds()

    for text in (creds, "\ufeff" + creds.replace("\n", "\r\n").rstrip()):
        file.write_text(text, "utf-8")
        assert await works(server.url, creds_file=file)
    for text in (Operator().creds(), operator.creds(expires=1)):
        file.write_text(text)
        await fails(errors.LoginFailed, server.url, creds_file=file)
    file.write_text(creds[: creds.index("-----BEGIN USER")] + SECRET, "utf-8")
    assert "creds_file" in await fails(errors.UnusableFile, server.url, creds_file=file)


async def test_seed_of_an_nkey_logs_in(private_nats, tmp_path):
    key, file = key_pair(), tmp_path / "user.nk"
    file.write_bytes(key.seed)
    users = f"users: [{{nkey: {key.public_key.decode()}}}]"

    assert await works(
        private_nats(f"authorization {{ {users} }}").url, creds_file=file
    )


@pytest.mark.parametrize("tls_first", [False, True])
async def test_mutual_tls_checks_both_sides(private_nats, tmp_path, tls_first):
    extra = f"verify: true, handshake_first: {json.dumps(tls_first)}"
    url = url_of(private_nats(tls_config(tmp_path, extra)), scheme="tls")
    client = make_certificate(tmp_path, "client", issuer="ca")
    make_certificate(tmp_path, "stranger")
    (tmp_path / "client.key").write_bytes(client.encrypted_key(SECRET))
    trusting = {"cafile": tmp_path / "ca.crt", "tls_first": tls_first}

    def known_as(name, password=SECRET):
        files = {"certfile": f"{name}.crt", "keyfile": f"{name}.key"}
        paths = {option: tmp_path / file for option, file in files.items()}
        return paths | {"key_password": password}

    assert await works(url, **trusting, **known_as("client"))
    assert "cafile" in await fails(errors.TlsFailed, url, tls_first=tls_first)
    assert "certfile" in await fails(errors.NatsError, url, **trusting)
    assert "certfile" in await fails(
        errors.NatsError, url, **trusting, **known_as("stranger")
    )
    assert "keyfile" in await fails(
        errors.UnusableFile, url, **trusting, **known_as("client", "")
    )


async def test_tls_is_used_where_it_is_optional(private_nats, tmp_path):
    server = private_nats(tls_config(tmp_path) + "\nallow_non_tls: true")
    access = Access(url_of(server, scheme="tls"), cafile=tmp_path / "ca.crt")

    async with await Connection.open(access):
        (client,) = server.monitor("connz")["connections"]

    assert client["tls_version"]


class Impostor:
    """Greets like a NATS server, and records the first bytes of each client."""

    def __init__(self, **info):
        self.received = []
        self._info = {"version": "2.15.4", "auth_required": True} | info

    @contextlib.asynccontextmanager
    async def listening(self):
        async with await asyncio.start_server(self._greet, "127.0.0.1") as server:
            self.port = server.sockets[0].getsockname()[1]
            yield self

    async def _greet(self, reader, writer):
        writer.write(f"INFO {json.dumps(self._info)}\r\n".encode())
        with contextlib.suppress(OSError), contextlib.closing(writer):
            self.received.append(await reader.read(4096))
            writer.write(b"PONG\r\n")
            await reader.read(4096)


@pytest.mark.parametrize("info", [{}, {"tls_available": True}, {"tls_required": True}])
async def test_tls_never_falls_back_to_plain_text(info):
    async with Impostor().listening() as member:
        advertised = {"connect_urls": [f"127.0.0.1:{member.port}"]}
        async with Impostor(**info, **advertised).listening() as server:
            await fails(errors.NatsError, url_of(server, f"me:{ESCAPED}", "tls"))

    (sent,) = server.received
    assert b"CONNECT" not in sent
    assert member.received == []


async def test_old_server_is_refused():
    async with Impostor(version="2.12.9").listening() as server:
        assert "2.14" in await fails(errors.ServerTooOld, url_of(server))


@pytest.fixture
def restricted(private_nats):
    permissions = '{publish: ["$JS.API.INFO"], subscribe: ["_INBOX.>"]}'
    users = f"{{user: me, password: p, permissions: {permissions}}}"
    users += ', {user: deaf, password: p, permissions: {subscribe: {deny: ">"}}}'
    return private_nats(f"authorization {{ users: [{users}] }}")


async def test_missing_permission_is_named_in_its_own_case(restricted):
    access = Access(url_of(restricted, "me:p"))
    async with await Connection.open(access, timeout_s=200) as connection:
        denied, allowed = await asyncio.gather(
            connection.api("STREAM.INFO.Orders"),
            connection.api("INFO"),
            return_exceptions=True,
        )
        assert (denied.action, denied.subject) == (
            "publish",
            "$JS.API.STREAM.INFO.Orders",
        )
        assert "limits" in allowed

        await connection.publish("outbox.event.Order")
        with pytest.raises(errors.PermissionDenied, match=r"outbox\.event\.Order"):
            await connection.api("INFO")

    said = await fails(errors.PermissionDenied, url_of(restricted, "deaf:p"))
    assert "subscribe to _INBOX.>" in said


async def test_frozen_server_blocks_nothing_and_a_dead_one_ends_the_wait(private_nats):
    server = private_nats()
    one = await Connection.open(Access(server.url))
    async with await Connection.open(Access(server.url)) as other:
        server.send(signal.SIGSTOP)
        for _ in range(32):  # more than the socket's buffers hold
            await one.publish("a", bytes(1 << 20))
        with pytest.raises(errors.NoAnswer):
            await one.api("INFO", timeout_s=0.05)
        await one.close()

        waiting = asyncio.create_task(other.api("INFO", timeout_s=1000))
        await asyncio.to_thread(server.kill)
        with pytest.raises(errors.Unavailable, match="lost"):
            await waiting
        assert await other.wait_failed() is other.failure


async def test_errors_of_the_api_are_typed(nats_server, topic):
    async with await Connection.open(Access(nats_server.url)) as connection:
        with pytest.raises(errors.ApiError) as raised:
            await connection.api(f"STREAM.INFO.{topic}")
        with pytest.raises(errors.NoResponders):
            await connection.ask(topic)

    assert (raised.value.code, raised.value.status) == (10059, 404)


async def test_headers_keep_their_bytes_and_cannot_hide_ours(nats_server, topic):
    expected = "Nats-Expected-Last-Sequence"
    own = [("a", b" 1\r\nb: 2"), ("a", None), ("é", b"\xff"), ("Nats-Rollup", b"all")]
    own.append(("b", expected.encode() * 2))
    sent = headers.encode(b"\0 ", own)
    received = asyncio.Queue()
    async with await Connection.open(Access(nats_server.url)) as connection:
        await connection.api(f"STREAM.CREATE.{topic}", {"name": topic})
        await connection.subscribe(topic, received.put)
        await connection.ask(topic, b"x", sent)
        message = await received.get()
        with pytest.raises(errors.ApiError, match="10071"):
            await connection.ask(topic, b"x", sent | {expected: "7"})

    assert headers.decode(message.headers, message.data) == (b"\0 ", b"x", own)
