"""A connector gives the same settings in every form that people keep it in."""

import json
import textwrap

import pytest
import yaml

from cdc.errors import SettingsError
from cdc.setup.debezium import Unsupported, translate

STRING = "org.apache.kafka.connect.storage.StringConverter"
CLASS = "io.debezium.connector.postgresql.PostgresConnector"
SOURCE = {
    "database.hostname": "localhost",
    "database.port": 5432,
    "plugin.name": "pgoutput",
    "slot.name": "shop",
}
ROUTER = {
    "transforms": "outbox",
    "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
    "transforms.outbox.route.topic.replacement": "shop.${routedByValue}",
}
OPTIONS = SOURCE | ROUTER | {"key.converter": STRING, "value.converter": STRING}
CONNECTOR = {"connector.class": CLASS} | OPTIONS
BODY = json.dumps({"name": "shop", "config": CONNECTOR}, indent=2)
ESCAPED = BODY.replace("$", "\\$")
OTHER = json.dumps({"connector.class": "JdbcSinkConnector"})
CURL = "#!/bin/sh\n# Don't run it twice.\ncurl -H 'Accept: */*' localhost/connectors"
STRIMZI = {"kind": "KafkaConnector", "spec": {"class": CLASS, "config": OPTIONS}}
SERVER = {
    "quarkus.log.level": "INFO",
    "debezium.sink.type": "kafka",
    "debezium.source.connector.class": CLASS,
    **{f"debezium.source.{name}": value for name, value in SOURCE.items()},
    **{f"debezium.{name}": value for name, value in ROUTER.items()},
    "debezium.format.key": "simplestring",
    "debezium.format.value": "simplestring",
}
VARIABLES = {
    name.upper().replace(".", "_"): str(value).replace("$", "$$")
    for name, value in SERVER.items()
}


def properties(options):
    return "".join(f"{name}={value}\n" for name, value in options.items())


FORMS = {
    "single quotes": f"{CURL} -d '{BODY}'\necho done",
    "CRLF": f"{CURL} \\\n -d '\n{BODY}'".replace("\n", "\r\n"),
    "double quotes": CURL + ' --data "' + ESCAPED.replace('"', '\\"') + '"',
    "here-document": f"{CURL} -d @- <<EOF\n{ESCAPED}\nEOF\n",
    "quoted here-document": f"{CURL} -d @- << 'END'\n{BODY}\nEND",
    "variables": f"SLOT='shop'\nexport PORT=5432\n{CURL} -d '"
    + BODY.replace('"shop"', '''"'"${SLOT}"'"''').replace("5432", "'$PORT'")
    + "'",
    "two connectors": f"{CURL} -d '{OTHER}'\n{CURL} -d '{BODY}' || {CURL} -d '{BODY}'",
    "comment": f"# curl -d '{json.dumps(CONNECTOR)[:-9]}\n{CURL} -d '{BODY}'",
    "HTTP request": f'POST /connectors\n\n{BODY}\n\n###\nPUT /x\n\n{{"a": 1}}',
    "Strimzi": yaml.dump_all([{"kind": "Secret", "data": [["a"]]}, STRIMZI]),
    "ConfigMap": "data:\n  file: |\n" + textwrap.indent(properties(CONNECTOR), "    "),
    "Server": properties(SERVER),
    "Server in YAML": "debezium:\n  transforms:\n    ~: outbox\n"
    + yaml.dump({k: v for k, v in SERVER.items() if k != "debezium.transforms"}),
    "Server in Compose": yaml.dump({"environment": properties(VARIABLES).split()}),
    "Server in a pod": yaml.dump(
        {"env": [{"name": name, "value": VARIABLES[name]} for name in VARIABLES]}
    ),
    "list": json.dumps(CONNECTOR | {"transforms": ["outbox"]}),
}


@pytest.mark.parametrize("text", FORMS.values(), ids=FORMS)
def test_every_config_format_gives_the_same_settings_as_json(text):
    assert translate(text, plain_headers=True).settings == translate(BODY).settings


def test_script_is_not_executed(tmp_path):
    body = ESCAPED.replace("localhost", f"$(touch {tmp_path}/ran)")

    settings, _ = translate(f"{CURL} -d @- <<EOF\n{body}\nEOF")

    assert "CDC_POSTGRES__DSN" not in settings
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("text", "name"),
    [
        (f"{CURL} -d @- <<EOF\n{BODY}\nEOF", "routedByValue"),
        (
            f"S=a\nS=b\n{CURL} -d '" + BODY.replace('"shop"', "\"'$S'\"") + "'",
            r"\$\{S\}",
        ),
        (BODY.replace('"pgoutput"', "${PLUGIN}"), "PLUGIN"),
        (yaml.dump(STRIMZI).replace("pgoutput", "{{ .Values.x }}"), "Values.x"),
    ],
)
def test_error_names_a_placeholder_that_cannot_be_resolved(text, name):
    with pytest.raises(Unsupported, match=f"unresolved placeholder .*{name}"):
        translate(text)


def test_strimzi_worker_supplies_brokers_and_converters():
    config = {"value.converter.schemas.enable": False}
    worker = {
        "kind": "KafkaConnect",
        "spec": {"bootstrapServers": "localhost:1", "config": config},
    }
    connector = {"connector.class": CLASS} | ROUTER

    settings, _ = translate(json.dumps(connector), worker_text=yaml.dump(worker))

    assert settings["CDC_KAFKA__BOOTSTRAP_SERVERS"] == "localhost:1"
    assert settings["CDC_RECORD__KEY_FORMAT"] == "json_schema"
    assert settings["CDC_RECORD__VALUE_FORMAT"] == "json"


def test_debezium_server_formats_default_to_json_with_schemas():
    server = {k: v for k, v in SERVER.items() if ".format." not in k} | {
        "debezium.format.schemas.enable": "false",
        "debezium.format.key.schemas.enable": "true",
        "debezium.source.header.converter": STRING,
        "debezium.sink.kafka.producer.bootstrap.servers": "localhost:1",
    }

    settings, _ = translate(properties(server))

    assert settings["CDC_RECORD__KEY_FORMAT"] == "json_schema"
    assert settings["CDC_RECORD__VALUE_FORMAT"] == "json"
    assert settings["CDC_KAFKA__BOOTSTRAP_SERVERS"] == "localhost:1"


@pytest.mark.parametrize(
    "changes",
    [
        {"debezium.sink.type": "pubsub"},
        {"debezium.format.value": "avro"},
        {"debezium.format.header": "json"},
        {"debezium.transforms.outbox.table.fields.additional.placement": "n:partition"},
    ],
    ids=str,
)
def test_error_names_an_unsupported_debezium_server_option_as_the_user_wrote_it(
    changes,
):
    """It keeps its ``debezium.`` prefix, instead of getting its Kafka Connect name."""
    with pytest.raises(Unsupported, match=next(iter(changes))):
        translate(properties(SERVER | changes))


def aliases(kind):
    item = "[{0}, {0}]" if kind == "list" else "{{a: {0}, b: {0}}}"
    levels = (f"l{n + 1}: &l{n + 1} {item.format(f'*l{n}')}\n" for n in range(40))
    return "spec:\n  x: y\nl0: &l0 x\n" + "".join(levels)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (f"[{BODY}, {BODY.replace('shop', 'other')}]", "2 outbox connectors"),
        (aliases("list"), "too many"),
        (aliases("mapping") + "connector.class: x", "too many"),
        ('x {"a": 1}' * 300 + OTHER, "format"),
    ],
    ids=range(4),
)
def test_file_with_too_many_connectors_aliases_or_objects_is_rejected(text, cause):
    with pytest.raises(SettingsError, match=cause):
        translate(text)
