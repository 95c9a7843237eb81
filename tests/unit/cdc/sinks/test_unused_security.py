"""A login or a certificate that the connection would ignore is refused."""

import re

import pytest

from cdc.errors import SettingsError
from cdc.settings.loading import validated
from cdc.wiring import sink_of
from tests.servers.certificates import make_certificate

PROTOCOL = "CDC_KAFKA__SECURITY_PROTOCOL"
LOGIN = {"CDC_KAFKA__SASL__USERNAME": "relay", "CDC_KAFKA__SASL__PASSWORD": "hunter2"}


def create(settings):
    common = {
        "CDC_POSTGRES__DSN": "host=127.0.0.1 port=1 dbname=shop",
        "CDC_KAFKA__BOOTSTRAP_SERVERS": "127.0.0.1:1",
    }
    return sink_of(validated(common | settings))


def refusal(settings):
    with pytest.raises(SettingsError) as refused:
        create(settings)
    return refused.value


@pytest.fixture
def ca_file(tmp_path):
    return str(make_certificate(tmp_path, "ca").ca_file)


@pytest.mark.parametrize(
    ("protocol", "has_login", "has_ca"),
    [
        (None, True, False),
        (None, False, True),
        (None, True, True),
        ("PLAINTEXT", True, False),
        ("PLAINTEXT", False, True),
        ("SASL_PLAINTEXT", True, True),
        ("SSL", True, True),
    ],
)
def test_kafka_names_a_protocol_that_uses_them(protocol, has_login, has_ca, ca_file):
    given = dict(LOGIN) if has_login else {}
    given |= {"CDC_KAFKA__SSL__CAFILE": ca_file} if has_ca else {}

    error = refusal(given | ({PROTOCOL: protocol} if protocol else {}))

    assert any(name in str(error) for name in given)
    assert "hunter2" not in f"{error}{error.hint}"
    create(given | {PROTOCOL: re.search(rf"{PROTOCOL}=(\w+)", error.hint)[1]})


def test_kafka_refuses_a_token_provider_without_sasl():
    name = "CDC_KAFKA__SASL__TOKEN_PROVIDER"

    assert name in str(refusal({name: "secrets:token_hex"}))


def test_empty_value_turns_off_a_login_or_certificate():
    assert create(dict.fromkeys([*LOGIN, "CDC_KAFKA__SSL__CAFILE"], ""))


@pytest.mark.parametrize("file", ["CAFILE", "CERTFILE", "KEYFILE"])
@pytest.mark.parametrize(
    ("sink", "prefix", "scheme", "more"),
    [
        ("redis", "CDC_REDIS__", "redis", {}),
        ("rabbitmq", "CDC_RABBITMQ__", "amqp", {}),
        ("rabbitmq", "CDC_RABBITMQ__", "amqp", {"CDC_RABBITMQ__STREAM": "true"}),
        ("http", "CDC_HTTP_SINK__", "http", {}),
    ],
)
def test_certificate_needs_a_url_with_tls(sink, prefix, scheme, more, file):
    given = {"CDC_SINK": sink, prefix + file: "given.pem", **more}

    error = refusal(given | {f"{prefix}URL": f"{scheme}://127.0.0.1:1"})

    assert prefix + file in str(error)
    assert f"{scheme}s://" in error.hint
    create(given | {f"{prefix}URL": f"{scheme}s://127.0.0.1:1"})
