"""The security of a Strimzi worker is imported, or named as left to do."""

import json

import pytest
import yaml

from cdc.settings.loading import validated
from cdc.setup.debezium import translate
from cdc.sinks.kafka.client.options import client_arguments
from tests.unit.cdc.setup.debezium.test_files import CONNECTOR

PRIVATE = {"trustedCertificates": [{"secretName": "ca", "pattern": "*.crt"}]}
SCRAM = {"type": "scram-sha-512", "username": "shop", "passwordSecret": {}}


def imported(tls, login, options=None):
    given = {"tls": tls, "authentication": login}
    spec = {name: value for name, value in given.items() if value is not None}
    worker = yaml.dump({"kind": "KafkaConnect", "spec": spec})
    return translate(json.dumps(CONNECTOR | (options or {})), worker_text=worker)


@pytest.mark.parametrize(
    ("tls", "login", "protocol", "named"),
    [
        ({}, None, "SSL", "SECURITY_PROTOCOL"),
        (PRIVATE, None, "SSL", "SSL__CAFILE"),
        (PRIVATE, {"type": "tls"}, "SSL", "SSL__KEYFILE"),
        (PRIVATE, SCRAM, "SASL_SSL", "SASL__PASSWORD"),
        (None, SCRAM | {"username": "${x:y}"}, "SASL_PLAINTEXT", "SASL__USERNAME,"),
        ({}, {"type": "oauth"}, "SASL_SSL", "SASL__TOKEN_PROVIDER"),
        ({}, {"type": "custom", "sasl": True}, "SASL_SSL", "SASL__*"),
    ],
)
def test_protocol_is_set_and_credentials_are_named(tls, login, protocol, named):
    settings, lines = imported(tls, login)

    assert settings["CDC_KAFKA__SECURITY_PROTOCOL"] == protocol
    assert f"CDC_KAFKA__{named}" in "\n".join(lines)


def test_connector_overrides_the_workers_login():
    inherited, _ = imported({}, SCRAM)
    own, _ = imported({}, SCRAM, {"producer.override.sasl.mechanism": "PLAIN"})

    assert inherited["CDC_KAFKA__SASL__USERNAME"] == "shop"
    assert inherited["CDC_KAFKA__SASL__MECHANISM"] == "SCRAM-SHA-512"
    assert own["CDC_KAFKA__SASL__MECHANISM"] == "PLAIN"


@pytest.mark.parametrize(
    ("login", "protocol"),
    [(SCRAM, "SSL"), (SCRAM, "PLAINTEXT"), ({"type": "tls"}, "PLAINTEXT")],
)
def test_login_that_the_connectors_protocol_ignores_is_not_imported(login, protocol):
    override = {"producer.override.security.protocol": protocol}

    settings, lines = imported(PRIVATE, login, override)

    client_arguments(validated(settings).kafka, "test")  # the relay accepts them
    assert "CDC_KAFKA__SASL__" not in "".join(lines)
    assert ("CDC_KAFKA__SSL__" in "".join(lines)) == (protocol == "SSL")
