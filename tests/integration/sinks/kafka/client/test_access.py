"""Every authentication mechanism works, and failures are explained without secrets."""

import base64
import json
import sys
import time
import types
from typing import Any
lazy from collections.abc import Iterator
lazy from pathlib import Path

import pytest
from pydantic import SecretStr

from cdc.check_result import Status
from cdc.errors import CdcError, SinkDenied, SinkUnavailable
from cdc.sinks.kafka.client.cluster import KafkaClient
from cdc.sinks.kafka.settings import SaslSettings
from cdc.sinks.kafka.sink import KafkaSink
from tests.integration.sinks.kafka.events import batch, entered, event, options
from tests.servers.certificates import make_certificate
from tests.servers.kafka_gateway import Gateway
lazy from tests.servers.kafka import Topics
lazy from tests.servers.kafka_security import KafkaSecurity

pytestmark = pytest.mark.kafka

MECHANISMS = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"]
WRONG = "wr0ng-Ä/@:%"


def unsigned_token(*, lasts_s: int) -> str:
    # The broker may consider a token issued in the current millisecond premature.
    issued = int(time.time()) - 60
    claims = {"sub": "relay", "iat": issued, "exp": issued + lasts_s}
    parts = [{"alg": "none"}, claims]
    encoded = [base64.urlsafe_b64encode(json.dumps(part).encode()) for part in parts]
    return ".".join(part.decode().rstrip("=") for part in encoded) + "."


@pytest.fixture
def token_provider() -> Iterator[str]:
    """Provides unsigned tokens, which the test broker accepts."""
    module = types.ModuleType("unsigned_tokens")
    module.__dict__["provide"] = lambda: unsigned_token(lasts_s=600)
    sys.modules[module.__name__] = module
    yield "unsigned_tokens:provide"
    del sys.modules[module.__name__]


async def carries(sink: KafkaSink, topics: Topics, topic: str) -> None:
    await topics.create(topic)
    async with entered(sink):
        await (await sink.publish(batch(event(topic))))
    assert len(await topics.read(topic, 1)) == 1


@pytest.mark.parametrize("mechanism", MECHANISMS)
async def test_password_login_succeeds(
    kafka_security: KafkaSecurity, topics: Topics, topic: str, mechanism: str
) -> None:
    sink = KafkaSink(
        options(
            kafka_security.sasl,
            security_protocol="SASL_PLAINTEXT",
            sasl_mechanism=mechanism,
            sasl_username=kafka_security.user,
            sasl_password=SecretStr(kafka_security.password),
        )
    )
    await carries(sink, topics, topic)


@pytest.mark.parametrize("mechanism", MECHANISMS)
async def test_wrong_password_is_denied_and_never_shown(
    kafka_security: KafkaSecurity,
    mechanism: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("DEBUG")
    sink = KafkaSink(
        options(
            kafka_security.sasl,
            security_protocol="SASL_PLAINTEXT",
            sasl_mechanism=mechanism,
            sasl_username=kafka_security.user,
            sasl_password=SecretStr(WRONG),
        )
    )

    with pytest.raises(SinkDenied, match=kafka_security.sasl) as denied:
        await sink.__aenter__()
    findings = await sink.check([])

    assert [(one.name, one.status) for one in findings] == [
        ("kafka.credentials", Status.FAILURE)
    ]
    assert "CDC_KAFKA__SASL__PASSWORD" in findings[0].remedy
    said = str(denied.value) + denied.value.hint + repr(findings) + caplog.text
    assert WRONG not in said
    assert base64.b64encode(WRONG.encode()).decode() not in said


async def test_token_login_succeeds(
    kafka_security: KafkaSecurity, topics: Topics, topic: str, token_provider: str
) -> None:
    sink = KafkaSink(
        options(
            kafka_security.sasl,
            security_protocol="SASL_PLAINTEXT",
            sasl_mechanism="OAUTHBEARER",
            sasl_token_provider=token_provider,
        )
    )
    await carries(sink, topics, topic)


@pytest.mark.parametrize(
    ("token", "reason"),
    [
        ("not a token", "OAUTHBEARER"),
        # This rejection has no error code, and aiokafka overlooks it.
        (unsigned_token(lasts_s=1), "the token is refused"),
    ],
    ids=["no token", "expired"],  # all xdist workers must collect the same test ids
)
async def test_invalid_or_expired_token_is_denied(
    kafka_security: KafkaSecurity, token_provider: str, token: str, reason: str
) -> None:
    sys.modules["unsigned_tokens"].__dict__["provide"] = lambda: token
    sink = KafkaSink(
        options(
            kafka_security.sasl,
            security_protocol="SASL_PLAINTEXT",
            sasl_mechanism="OAUTHBEARER",
            sasl_token_provider=token_provider,
        )
    )

    with pytest.raises(SinkDenied, match=reason) as denied:
        await sink.__aenter__()
    assert token not in str(denied.value)


async def test_tls_works_alone_and_with_a_password(
    kafka_security: KafkaSecurity, topics: Topics, topic: str
) -> None:
    tls = {"ssl_cafile": kafka_security.ca_file}
    await carries(
        KafkaSink(options(kafka_security.tls, security_protocol="SSL", **tls)),
        topics,
        f"{topic}.tls",
    )
    sink = KafkaSink(
        options(
            kafka_security.sasl_tls,
            security_protocol="SASL_SSL",
            sasl_mechanism="SCRAM-SHA-512",
            sasl_username=kafka_security.user,
            sasl_password=SecretStr(kafka_security.password),
            **tls,
        )
    )
    await carries(sink, topics, f"{topic}.both")


async def test_certificate_from_an_unknown_ca_is_denied(
    kafka_security: KafkaSecurity, tmp_path: Path
) -> None:
    stranger = make_certificate(tmp_path).ca_file
    sink = KafkaSink(
        options(kafka_security.tls, security_protocol="SSL", ssl_cafile=stranger)
    )

    with pytest.raises(SinkDenied, match="certificate"):
        await sink.__aenter__()


@pytest.mark.parametrize(
    ("listener", "protocol"), [("sasl", "PLAINTEXT"), ("tls", "PLAINTEXT")]
)
async def test_wrong_protocol_fails_in_time_and_names_the_address(
    kafka_security: KafkaSecurity,
    listener: str,
    protocol: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(KafkaClient, "start_limit_s", 3.0)
    address = getattr(kafka_security, listener)
    sink = KafkaSink(options(address, security_protocol=protocol))

    with pytest.raises(CdcError, match=address) as refused:
        await sink.__aenter__()

    assert isinstance(refused.value, SinkUnavailable)
    assert "CDC_KAFKA__SECURITY_PROTOCOL" in refused.value.hint


async def test_tls_to_a_plaintext_listener_is_diagnosed(
    kafka: Any, kafka_security: KafkaSecurity, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(KafkaClient, "start_limit_s", 3.0)
    sink = KafkaSink(
        options(
            kafka.bootstrap_servers,
            security_protocol="SSL",
            ssl_cafile=kafka_security.ca_file,
        )
    )

    with pytest.raises(SinkUnavailable, match=kafka.bootstrap_servers) as refused:
        await sink.__aenter__()
    assert "CDC_KAFKA__SECURITY_PROTOCOL" in refused.value.hint


async def test_oauth_extensions_are_sent_with_the_token(
    kafka_security, topics, topic, token_provider
):
    sent = []

    async def respond(request):
        sent.append(request.body)
        return await request.forward()

    sasl = SaslSettings(
        mechanism="OAUTHBEARER",
        token_provider=token_provider,
        oauth_extensions={"logicalCluster": "lkc-1", "pool": "p"},
    )
    async with Gateway(kafka_security.sasl) as gateway:
        gateway.respond = respond
        settings = options(gateway.address, security_protocol="SASL_PLAINTEXT")
        await carries(
            KafkaSink(settings.model_copy(update={"sasl": sasl})), topics, topic
        )

    assert b"\x01logicalCluster=lkc-1\x01pool=p\x01\x01" in b"".join(sent)


@pytest.mark.parametrize("text", ["pool", "auth=x", "pool=a\x01b=c", "pool_id=1"])
def test_malformed_oauth_extension_is_rejected(text):
    with pytest.raises(ValueError, match="name=value"):
        SaslSettings(oauth_extensions=text)
