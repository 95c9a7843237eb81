"""RabbitMQ access errors name their cause, and each remedy works as printed."""

import asyncio
import shlex
from typing import Any
lazy from collections.abc import Callable, Iterator
lazy from pathlib import Path

import pytest

from cdc.errors import (
    RequirementMissing,
    SinkDenied,
    SinkUnavailable,
)
from cdc.local import LocalRabbitmq, PortLease
from cdc.local.ports import is_listening
from tests.integration.sinks.rabbitmq.events import batch, numbers, sink_to
from tests.servers.certificates import make_certificate
from tests.waiting import eventually
lazy from tests.servers.rabbitmq import Queues

pytestmark = pytest.mark.rabbitmq


@pytest.fixture
def tls_port() -> Iterator[int]:
    """An extra port for the broker's TLS listener."""
    lease = PortLease()
    yield lease.port
    lease.release()


async def test_missing_exchange_is_reported_and_created(
    rabbitmq: LocalRabbitmq, topic: str
) -> None:
    sink = sink_to(rabbitmq.url, topic)

    with pytest.raises(RequirementMissing, match=f"exchange {topic} does not") as no:
        await sink.__aenter__()
    assert "cdc init" in no.value.hint
    assert "CDC_RABBITMQ__EXCHANGE" in no.value.hint
    assert await sink.make() == [f"exchange {topic} created"]
    assert await sink.make() == []

    async with sink:
        pass


@pytest.mark.parametrize(
    ("login", "vhost", "said"),
    [
        ("guest:wrong", "", "refuses the login"),
        ("guest:guest", "/elsewhere", "elsewhere not found"),
    ],
)
async def test_failed_login_is_reported_without_the_password(
    rabbitmq: LocalRabbitmq, topic: str, login: str, vhost: str, said: str
) -> None:
    url = f"amqp://{login}@127.0.0.1:{rabbitmq.port}{vhost}"

    with pytest.raises(SinkDenied, match=said) as refused:
        await sink_to(url, topic).__aenter__()

    assert "wrong" not in f"{refused.value} {refused.value.hint}"


async def test_password_file_is_read_for_every_connection(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str, tmp_path: Path
) -> None:
    del queues  # the fixture creates the exchange
    file = tmp_path / "password"
    url = f"amqp://guest:old@127.0.0.1:{rabbitmq.port}"
    sink = sink_to(url, topic, password_file=file)

    with pytest.raises(SinkDenied, match=r"PASSWORD_FILE: .* cannot be read"):
        await sink.__aenter__()
    file.write_text("guest\n")

    async with sink:
        pass


async def test_missing_permissions_error_gives_the_grant_command(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    await queues.create(topic)
    control: Any = rabbitmq.control
    await asyncio.to_thread(control, "add_user", topic, "pw")
    await asyncio.to_thread(control, "set_permissions", topic, "^$", "^$", "^$")
    sink = sink_to(f"amqp://{topic}:pw@127.0.0.1:{rabbitmq.port}", topic)

    *_, found, _positions = await sink.check(())
    with pytest.raises(SinkDenied) as refused:
        await sink.__aenter__()
    assert found.name == "rabbitmq.rights"
    assert found.remedy == refused.value.hint
    program, *arguments = shlex.split(refused.value.hint)
    assert program == "rabbitmqctl"
    await asyncio.to_thread(control, *arguments)

    topics = ("set_topic_permissions", topic, topic, "^a", "^$")
    await asyncio.to_thread(control, *topics)

    names = [(one.name, one.status) for one in await sink.check(())]
    sink.is_leader = True
    async with sink:
        await (await sink.publish(batch(1)))
    assert names[:3] == [
        ("rabbitmq.broker", "ok"),
        ("rabbitmq.exchange", "ok"),
        ("rabbitmq.rights", "ok"),
    ]


async def test_check_finds_missing_write_permission_without_publishing(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    await queues.create(topic)
    control: Any = rabbitmq.control
    await asyncio.to_thread(control, "add_user", topic, "pw")
    await asyncio.to_thread(control, "set_permissions", topic, ".*", "^$", "^$")
    sink = sink_to(f"amqp://{topic}:pw@127.0.0.1:{rabbitmq.port}", topic)

    *_, found, _positions = await sink.check(())
    await sink_to(rabbitmq.url, topic).check(())

    assert (found.name, found.status) == ("rabbitmq.rights", "failure")
    assert await queues.read(topic, 0) == []


async def test_next_node_is_tried_when_one_is_unreachable(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    del queues
    url = f"amqp://guest:guest@127.0.0.1:1,127.0.0.1:{rabbitmq.port}"

    async with sink_to(url, topic):
        pass
    with pytest.raises(SinkUnavailable, match=r"127\.0\.0\.1:1 cannot be reached"):
        await sink_to("amqp://127.0.0.1:1", topic).__aenter__()


async def test_tls_trusts_only_the_configured_ca(
    private_rabbitmq: Callable[..., LocalRabbitmq],
    topic: str,
    tmp_path: Path,
    tls_port: int,
) -> None:
    certificate = make_certificate(tmp_path)
    broker = await asyncio.to_thread(
        private_rabbitmq,
        {
            "listeners.ssl.1": f"127.0.0.1:{tls_port}",
            "ssl_options.certfile": str(certificate.ca_file),
            "ssl_options.keyfile": str(tmp_path / "server.key"),
        },
    )
    await eventually(lambda: is_listening(tls_port), what="it listens for TLS, too")
    url = f"amqps://guest:guest@127.0.0.1:{tls_port}"
    sink = sink_to(url, topic, cafile=certificate.ca_file)
    await sink.make()

    async with sink:
        pass
    with pytest.raises(SinkUnavailable, match="certificate is not trusted") as no:
        await sink_to(url, topic).__aenter__()
    assert "CDC_RABBITMQ__CAFILE" in no.value.hint
    assert await sink_to(url, topic, tls_verify="none").make() == []
    renamed = {"cafile": certificate.ca_file, "tls_server_name": "mq.example"}
    with pytest.raises(SinkUnavailable, match="certificate is not trusted"):
        await sink_to(url, topic, **renamed).make()
    assert await sink_to(url, topic, tls_verify="certificate", **renamed).make() == []
    plain = url.replace(str(tls_port), str(broker.port))
    with pytest.raises(SinkUnavailable, match="does not speak TLS"):
        await sink_to(plain, topic).__aenter__()
    with pytest.raises(SinkUnavailable, match="connection lost") as no:
        await sink_to(url.replace("amqps", "amqp"), topic).__aenter__()
    assert "needs amqps://" in no.value.hint
    with pytest.raises(SinkDenied, match=r"CDC_RABBITMQ__CAFILE: .* cannot be"):
        await sink_to(url, topic, cafile=tmp_path / "none").__aenter__()


async def test_configured_client_certificate_is_presented(
    private_rabbitmq: Callable[..., LocalRabbitmq],
    topic: str,
    tmp_path: Path,
    tls_port: int,
) -> None:
    certificate = make_certificate(tmp_path)
    own = make_certificate(tmp_path, "client", issuer="server")
    options = {
        "certfile": str(certificate.ca_file),
        "keyfile": str(tmp_path / "server.key"),
        "cacertfile": str(certificate.ca_file),
        "verify": "verify_peer",
        "fail_if_no_peer_cert": "true",
    }
    listener = {"listeners.ssl.1": f"127.0.0.1:{tls_port}"}
    await asyncio.to_thread(
        private_rabbitmq,
        listener | {f"ssl_options.{name}": text for name, text in options.items()},
    )
    await eventually(lambda: is_listening(tls_port), what="it listens for TLS, too")
    url = f"amqps://guest:guest@127.0.0.1:{tls_port}"

    with pytest.raises(SinkUnavailable) as refused:
        await sink_to(url, topic, cafile=certificate.ca_file).make()
    assert "CDC_RABBITMQ__CERTFILE" in refused.value.hint
    shown: Any = {"certfile": own.ca_file, "keyfile": tmp_path / "client.key"}
    sink = sink_to(url, topic, cafile=certificate.ca_file, **shown)
    assert await sink.make() == [f"exchange {topic} created"]
    with pytest.raises(SinkDenied, match=r"CDC_RABBITMQ__CERTFILE, .* cannot be"):
        await sink_to(url, topic, certfile=tmp_path / "none").make()


async def test_denied_routing_key_error_gives_the_grant_command(
    rabbitmq: LocalRabbitmq, queues: Queues, topic: str
) -> None:
    """It ends one session, then waits for the permission while other keys flow."""
    await queues.create(topic)
    control: Any = rabbitmq.control
    await asyncio.to_thread(control, "add_user", topic, "pw")
    await asyncio.to_thread(control, "set_permissions", topic, ".*", ".*", ".*")
    only = ("set_topic_permissions", topic, topic, "^a", "^$")
    await asyncio.to_thread(control, *only)
    sink = sink_to(f"amqp://{topic}:pw@127.0.0.1:{rabbitmq.port}", topic)

    async with sink:
        await (await sink.publish(batch(1)))
        delivery = await sink.publish(batch(2, route="other"))
        with pytest.raises(SinkDenied, match="access to topic 'other'") as refused:
            await delivery

    async with sink:
        held = await sink.publish(batch(2, route="other"))
        await (await sink.publish(batch(3)))
        await eventually(lambda: sink.troubles, what="the routing key is named")
        assert refused.value.hint in sink.troubles[0]
        await asyncio.to_thread(control, *shlex.split(refused.value.hint)[1:])
        await held

    assert await numbers(queues, topic, 3) == [1, 3, 2]
