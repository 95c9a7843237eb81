"""``manage.py runrelay`` in a Django project that has no CDC_ settings."""

import asyncio
import json
import signal
import ssl
import subprocess
import sys
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace

import pytest
import redis
from celery import Celery, current_app
from kombu.transport import TRANSPORT_ALIASES, resolve_transport
from psycopg.conninfo import conninfo_to_dict

from cdc.errors import CdcError
from cdc.local import LocalRedis, PortLease
from cdc.settings.loading import validated
from cdc.sinks.redis.connection import connect
from tests.servers.certificates import make_certificate
from tests.waiting import eventually
from walferry.django.management.project import broker_settings, custom_transport

MANAGE = """
import sys
from celery import Celery
from django.conf import settings
from django.core.management import execute_from_command_line

settings.configure(
    DEBUG=True, INSTALLED_APPS=["walferry.django"], DATABASES={{"default": {database}}}
)
app = Celery("shop", broker={broker!r}, amqp={amqp!r})
execute_from_command_line(sys.argv)
"""
SEND = """
from celery import current_app
from django.db import transaction
with transaction.atomic():
    current_app.send_task("send_mail")
"""


class Project:
    def __init__(self, folder, dsn, broker, amqp="walferry.celery:OutboxAMQP"):
        parts = conninfo_to_dict(dsn)
        database = {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": parts.pop("dbname"),
            "PASSWORD": "it's a \\ secret",
            "OPTIONS": parts | {"isolation_level": 2, "server_side_binding": True},
        }
        self._folder = folder
        text = MANAGE.format(database=database, broker=broker, amqp=amqp)
        (folder / "manage.py").write_text(text)

    def manage(self, *arguments):
        return asyncio.to_thread(
            subprocess.run,
            [sys.executable, "manage.py", *arguments],
            cwd=self._folder,
            capture_output=True,
            text=True,
            timeout=120,
        )

    @contextmanager
    def relay(self, errors=None, arguments=()):
        command = [sys.executable, "manage.py", "runrelay", *arguments]
        with subprocess.Popen(command, cwd=self._folder, stderr=errors) as process:
            try:
                yield
            finally:
                process.send_signal(signal.SIGINT)
        assert process.returncode == 0


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.redis
async def test_warning_leads_to_a_relay_that_delivers_waiting_tasks(
    private_postgres, tmp_path
):
    server = private_postgres(settings={"wal_level": "replica"})
    stock = LocalRedis({"appendonly": "no"})
    with stock as broker, redis.Redis.from_url(broker.url) as client:
        project = Project(tmp_path, server.dsn(), broker.url)
        assert (await project.manage("migrate")).returncode == 0

        early = await project.manage("shell", "-c", SEND)
        assert "manage.py runrelay" in early.stderr

        with project.relay():
            await eventually(lambda: client.llen("celery") == 1, 60)
            late = await project.manage("shell", "-c", SEND)
            await eventually(lambda: client.llen("celery") == 2)
        assert (late.returncode, late.stderr) == (0, "")

        await project.manage("shell", "-c", SEND)
        with project.relay():
            await eventually(lambda: client.llen("celery") >= 3, 60)
        assert client.llen("celery") == 3


@pytest.mark.postgres
async def test_own_settings_and_an_existing_slot_take_precedence(source_of, tmp_path):
    source = await source_of()
    await source.create_outbox()
    project = Project(tmp_path, source.dsn, "redis://cache/1")
    (tmp_path / ".env").write_text(f"CDC_SLOT__NAME={source.slot}\nCDC_SINK=jsonl\n")

    shown = json.loads((await project.manage("cdc", "config", "--json")).stdout)

    assert (shown["CDC_SOURCE"], shown["CDC_SINK"]) == ("slot", "jsonl")
    assert source.database in shown["CDC_POSTGRES__DSN"]


@pytest.mark.postgres
@pytest.mark.parametrize("debug", [True, False])
async def test_only_debug_accepts_a_redis_without_persistence(
    source_of, tmp_path, debug
):
    project = Project(tmp_path, (await source_of()).dsn, "redis://cache/1")
    manage = tmp_path / "manage.py"
    manage.write_text(manage.read_text().replace("DEBUG=True", f"DEBUG={debug}"))

    shown = json.loads((await project.manage("cdc", "config", "--json")).stdout)

    assert (
        str(shown["CDC_REDIS__REQUIRE_PERSISTENCE"]).lower() == str(not debug).lower()
    )


async def test_project_without_an_outbox_broker_is_told_what_to_set(tmp_path):
    project = Project(tmp_path, "dbname=shop", "redis://cache/1", amqp=None)

    done = await project.manage("runrelay")

    assert done.returncode == 2
    assert "OutboxAMQP" in done.stderr


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"broker_url": "redis://cache"}, {"REDIS__URL": "redis://cache/"}),
        *(
            (options, {"REDIS__URL": "rediss://cache/"})
            for options in [
                {"broker_url": "rediss://cache"},
                {"broker_url": "rediss://cache", "broker_use_ssl": {}},
                {"broker_url": "rediss://cache;rediss://spare?ssl_cert_reqs=none"},
            ]
        ),
        (
            {"broker_url": "rediss://:p%40ss@cache:6380/2?ssl_ca_certs=/ca.pem"},
            {"REDIS__URL": "rediss://:p%40ss@cache:6380/2", "REDIS__CAFILE": "/ca.pem"},
        ),
        (
            {"broker_url": "pyamqp://shop:p%2Fw@one//;pyamqp://shop:p%2Fw@two:5673//"},
            {"RABBITMQ__URL": "amqp://shop:p%2Fw@one,two:5673/%2F"},
        ),
        (
            {"broker_url": "amqp://mq/shop", "broker_use_ssl": {"certfile": "/c.pem"}},
            {
                "RABBITMQ__URL": "amqps://mq/shop",
                "RABBITMQ__CERTFILE": "/c.pem",
                "RABBITMQ__TLS_VERIFY": "full",
            },
        ),
        (
            {"broker_url": "amqps://mq/shop"},
            {"RABBITMQ__URL": "amqps://mq/shop", "RABBITMQ__TLS_VERIFY": "full"},
        ),
        (
            {
                "broker_url": "amqps://mq/shop",
                "broker_use_ssl": {"ca_certs": "/ca.pem"},
            },
            {
                "RABBITMQ__URL": "amqps://mq/shop",
                "RABBITMQ__CAFILE": "/ca.pem",
                "RABBITMQ__TLS_VERIFY": "certificate",
            },
        ),
        (
            {
                "broker_url": "amqps://mq/shop",
                "broker_use_ssl": {"cert_reqs": ssl.CERT_NONE},
            },
            {"RABBITMQ__URL": "amqps://mq/shop", "RABBITMQ__TLS_VERIFY": "none"},
        ),
        (
            {
                "broker_url": "amqps://mq/shop",
                "broker_use_ssl": {"server_hostname": "mq.example"},
            },
            {
                "RABBITMQ__URL": "amqps://mq/shop",
                "RABBITMQ__TLS_VERIFY": "full",
                "RABBITMQ__TLS_SERVER_NAME": "mq.example",
            },
        ),
        ({"broker_url": "amqp://guest@mq"}, {"RABBITMQ__URL": "amqp://guest@mq/%2F"}),
    ],
)
def test_celery_broker_becomes_the_sink(options, expected):
    before = current_app._get_current_object()
    Celery(amqp="walferry.celery:OutboxAMQP").conf.update(options)
    try:
        found = broker_settings()
    finally:
        before.set_current()

    sink = found.pop("CDC_SINK")
    assert found == {f"CDC_{name}": value for name, value in expected.items()}
    assert f"CDC_{sink.upper()}__URL" in found


@pytest.mark.parametrize("named_by", ["class", "alias"])
@pytest.mark.parametrize(
    ("base", "sink"),
    [("redis", "redis"), ("amqps", "rabbitmq"), ("sqs", "sqs"), ("sentinel", None)],
)
def test_subclass_of_a_transport_gets_the_same_settings(
    monkeypatch, base, sink, named_by
):
    own = type("Own", (resolve_transport(base),), {"__module__": "shop"})
    alias = f"own-{base}"
    monkeypatch.setitem(TRANSPORT_ALIASES, alias, f"shop_{base}:Own")
    monkeypatch.setitem(sys.modules, f"shop_{base}", SimpleNamespace(Own=own))
    before = current_app._get_current_object()

    def settings_with(transport):
        app = Celery(
            broker=f"{base}://a:b@127.0.0.1:1/2", amqp="walferry.celery:OutboxAMQP"
        )
        app.conf.broker_transport = transport
        app.conf.broker_transport_options = {"region": "eu-west-1"}
        try:
            return broker_settings(), custom_transport()
        finally:
            app.amqp_cls = "celery.app.amqp:AMQP"  # hides it from later checks
            before.set_current()

    found, name = settings_with(own if named_by == "class" else alias)

    assert (found.get("CDC_SINK"), name) == (sink, "shop.Own")
    if sink:
        assert settings_with(None) == (found, None)
    if sink == "rabbitmq":
        assert found["CDC_RABBITMQ__URL"].startswith("amqps://")


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.redis
async def test_runrelay_delivers_past_a_subclass_and_says_so(
    private_postgres, tmp_path
):
    log = tmp_path / "log"
    with LocalRedis() as broker, redis.Redis.from_url(broker.url) as client:
        project = Project(tmp_path, private_postgres().dsn(), broker.url)
        (tmp_path / "own.py").write_text(
            "from kombu.transport import redis\nclass Transport(redis.Transport): pass"
        )
        manage = tmp_path / "manage.py"
        setting = "app.conf.broker_transport = 'own:Transport'\n"
        manage.write_text(
            manage.read_text().replace("\nexecute", f"\n{setting}execute")
        )
        await project.manage("migrate")
        await project.manage("shell", "-c", SEND)

        with log.open("w") as errors, project.relay(errors):
            await eventually(lambda: client.llen("celery") == 1, 60)

    assert log.read_text().count("own.Transport") == 1


@pytest.mark.redis
async def test_relay_reaches_celerys_redis_unless_nothing_vouches_for_it(tmp_path):
    certificate, before = make_certificate(tmp_path), current_app._get_current_object()
    with PortLease() as lease:
        server = LocalRedis(
            {
                "tls-port": str(lease.port),
                "tls-cert-file": str(certificate.ca_file),
                "tls-key-file": str(tmp_path / "server.key"),
                "tls-auth-clients": "no",
            }
        )
        server.settings["unixsocket"] = socket = str(server.folder / "socket")
        url = f"rediss://127.0.0.1:{lease.port}/1"
        trusting = {"ssl_ca_data": certificate.chain}
        with server:
            for broker, tls in [
                (url, None),
                (url, {"ssl_cert_reqs": ssl.CERT_NONE}),
                (f"{url}?ssl_cert_reqs=CERT_NONE", None),
                (url, trusting | {"ssl_min_version": ssl.TLSVersion.TLSv1_3}),
                (f"redis+socket://{socket}?virtual_host=1", None),
            ]:
                app = Celery(broker=broker, amqp="walferry.celery:OutboxAMQP")
                app.conf.broker_use_ssl = tls
                try:
                    settings = validated(broker_settings()).redis
                finally:
                    before.set_current()
                is_bare = (broker, tls) == (url, None)
                refused = pytest.raises(CdcError, match="certificate")
                with refused if is_bare else nullcontext():
                    async with connect(settings):
                        assert settings.address.database == 1


@pytest.mark.postgres
async def test_runrelay_waits_for_postgres(private_postgres, tmp_path):
    server, log = private_postgres(), tmp_path / "log"
    project = Project(tmp_path, server.dsn(), "redis://127.0.0.1:1")
    (tmp_path / ".env").write_text("CDC_SINK=jsonl\nCDC_JSONL__PATH=events.jsonl\n")
    await asyncio.to_thread(server.stop)

    with log.open("w") as errors, project.relay(errors):
        await eventually(lambda: str(server.port) in log.read_text(), 60)
        await asyncio.to_thread(server.start)
        await eventually(lambda: '"state": "streaming"' in log.read_text(), 60)
