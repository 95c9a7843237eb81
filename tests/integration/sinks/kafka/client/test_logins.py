"""Authentication with managed services and private certificate authorities."""

import ssl
import struct
import subprocess
import sys
import types

import pytest

from cdc.check_result import Status
from cdc.errors import SinkUnavailable
from cdc.local import LocalKafka, PortLease
from cdc.local.ports import is_listening
from cdc.sinks.kafka.client.cluster import KafkaClient
from cdc.sinks.kafka.sink import KafkaSink
from tests.conftest import KAFKA_VERSION
from tests.integration.sinks.kafka.client.test_access import carries
from tests.integration.sinks.kafka.events import options
from tests.servers.certificates import make_certificate
from tests.servers.kafka_gateway import Gateway
from tests.waiting import eventually

pytestmark = pytest.mark.kafka

SASL_HANDSHAKE, SASL_AUTHENTICATE = 17, 36


def string(text):
    return struct.pack(">h", len(text)) + text


def openssl(words, folder):
    subprocess.run(["openssl", *words.split()], cwd=folder, check=True)


class Iam(Gateway):
    """Accepts the token ``signed``, except for the logins that it throttles."""

    is_throttled = staticmethod(lambda _number: False)

    async def respond(self, request):
        if request.api == SASL_HANDSHAKE:
            return struct.pack(">hi", 0, 1) + string(b"OAUTHBEARER")
        if request.api != SASL_AUTHENTICATE:
            return await request.forward()
        error = b"" if b"auth=Bearer signed\x01" in request.body else b"Access denied"
        if self.is_throttled(self.requests[SASL_AUTHENTICATE]):
            error = b"[0f3c]: Too many connects"
        rest = bytes(12 if request.version else 4)
        return struct.pack(">h", 58 if error else 0) + string(error) + rest


@pytest.fixture
async def iam(kafka):
    async with Iam(kafka.bootstrap_servers) as gateway:
        yield gateway


def sink_with(token, iam, monkeypatch):
    monkeypatch.setitem(sys.modules, "iam", types.SimpleNamespace(token=lambda: token))
    login = {"sasl_mechanism": "OAUTHBEARER", "sasl_token_provider": "iam:token"}
    return KafkaSink(options(iam.address, security_protocol="SASL_PLAINTEXT", **login))


@pytest.mark.parametrize("token", [("signed", 1_800_000_000_000), b"signed\n"])
async def test_login_succeeds_with_each_supported_token_form(
    iam, topics, topic, token, monkeypatch
):
    await carries(sink_with(token, iam, monkeypatch), topics, topic)


@pytest.mark.parametrize("token", [None, "", {"token": "s3cret"}])
async def test_provider_that_returns_no_token_is_named(iam, token, monkeypatch):
    (result,) = await sink_with(token, iam, monkeypatch).check([])

    assert "iam:token returned" in str(result)
    assert "s3cret" not in str(result)


async def test_throttled_logins_are_retried(iam, topics, topic, monkeypatch):
    iam.is_throttled = lambda number: number % 2 == 1

    await carries(sink_with("signed", iam, monkeypatch), topics, topic)


async def test_lasting_throttling_is_not_blamed_on_credentials(iam, monkeypatch):
    monkeypatch.setattr(KafkaClient, "start_limit_s", 1.0)
    iam.is_throttled = lambda _: True

    with pytest.raises(SinkUnavailable, match="Too many connects"):
        await sink_with("signed", iam, monkeypatch).__aenter__()
    assert iam.requests[SASL_AUTHENTICATE] <= 3


async def test_mutual_tls_accepts_a_certificate_that_x509_strict_mode_rejects(
    tmp_path, monkeypatch
):
    default_context = ssl.create_default_context

    def as_in_python_313(**arguments):
        context = default_context(**arguments)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", as_in_python_313)
    authority = make_certificate(tmp_path, "ca")
    extensions = "subjectAltName=IP:127.0.0.1\nauthorityKeyIdentifier=none\n"
    (tmp_path / "leaf.cnf").write_text(extensions)
    key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout leaf.key"
    signer = "-CA ca.crt -CAkey ca.key -extfile leaf.cnf"
    openssl(f"req {key} -subj /CN=leaf -out leaf.csr", tmp_path)
    openssl(f"x509 -req -in leaf.csr {signer} -out leaf.crt", tmp_path)
    leaf = {"ssl_certfile": tmp_path / "leaf.crt", "ssl_keyfile": tmp_path / "leaf.key"}
    trust = {"ssl_cafile": authority.ca_file}

    async def check(host, **files):
        settings = options(f"{host}:{lease.port}", security_protocol="SSL", **files)
        return (await KafkaSink(settings).check([]))[0]

    with PortLease() as lease:
        broker = LocalKafka(KAFKA_VERSION)
        both = f"PLAIN://{broker.bootstrap_servers},TLS://127.0.0.1:{lease.port}"
        broker._properties |= {
            "listeners": f"{both},CONTROLLER://127.0.0.1:{broker.port('CONTROLLER')}",
            "advertised.listeners": both,
            "listener.security.protocol.map": "PLAIN:PLAINTEXT,CONTROLLER:PLAINTEXT,"
            "TLS:SSL",
            "ssl.client.auth": "required",
            "ssl.keystore.type": "PEM",
            "ssl.keystore.certificate.chain": leaf["ssl_certfile"].read_text(),
            "ssl.keystore.key": leaf["ssl_keyfile"].read_text(),
            "ssl.truststore.type": "PEM",
            "ssl.truststore.certificates": authority.chain,
        }
        with broker:
            # The launcher waits only for its own listeners.
            await eventually(lambda: is_listening(lease.port))
            accepted = await check("127.0.0.1", **trust, **leaf)
            anonymous = await check("127.0.0.1", **trust)
            untrusted = await check("127.0.0.1", **leaf)
            other_host = await check("localhost", **trust, **leaf)

    assert accepted.status is Status.OK
    assert "CDC_KAFKA__SSL__CERTFILE" in anonymous.remedy
    assert "SECURITY_PROTOCOL" not in anonymous.remedy
    assert "CDC_KAFKA__SSL__CAFILE" in untrusted.remedy
    assert (untrusted.name, other_host.name) == ("kafka.tls", "kafka.tls")
    assert other_host.status is Status.FAILURE
