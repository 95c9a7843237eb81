"""The interactive part of ``cdc init --from-debezium``."""

import json
import re

import pytest

from tests.relays.process import RelayProcess
from tests.relays.terminal import Terminal
from tests.relays.to_file import FileRelay
from tests.servers.postgres import OUTBOX

pytestmark = pytest.mark.postgres

COMMAND = "init", "--from-debezium", "connector.properties"


@pytest.fixture
async def connector(project, tmp_path):
    await project.sql(OUTBOX)
    await project.source.insert_event()
    file = tmp_path / COMMAND[-1]
    file.write_text(
        "connector.class=io.debezium.connector.postgresql.PostgresConnector\n"
        "database.hostname=127.0.0.1\ndatabase.dbname=shop\ndatabase.password=s3cr3t\n"
        f"plugin.name=pgoutput\nslot.name={project.source.slot}\n"
        "publication.name=walferry\ntable.include.list=public.outbox\n"
        "value.converter=org.apache.kafka.connect.storage.StringConverter\n"
        "transforms=outbox\n"
        "transforms.outbox.type=io.debezium.transforms.outbox.EventRouter\n",
        "utf-8-sig",
    )
    return file


@pytest.mark.usefixtures("connector")
async def test_init_prompts_for_an_unknown_converter_and_saves_no_secret(
    project, tmp_path
):
    assert "--key-converter" in await project.cdc(*COMMAND, "--yes", code=2)

    async with Terminal(*COMMAND, settings=project.settings) as user:
        for question, answer in ("key converter?", "json"), ("[y/N]", "y"):
            await user.shows(question)
            user.type(f"{answer}\n")
        assert await user.exited() == 0

    assert 'key     "' in user.text
    assert "s3cr3t" not in user.text + (tmp_path / "cdc.toml").read_text()
    assert "KEY_FORMAT=json\n" in await project.cdc("config")


async def test_unsupported_option_changes_nothing(project, connector, tmp_path):
    avro = "key.converter=io.confluent.connect.avro.AvroConverter\n"
    connector.write_text(connector.read_text("utf-8-sig") + avro)

    report = await project.cdc(*COMMAND, "--yes", code=2)

    assert "unsupported" in report
    assert "slot.name" in report
    assert not (tmp_path / "cdc.toml").exists()


async def test_remedy_for_the_option_on_empty_arrays_keeps_them(
    project, connector, tmp_path
):
    expanding = connector.read_text("utf-8-sig").replace(
        "storage.String", "json.Json"
    ) + (
        "value.converter.schemas.enable=false\n"
        "key.converter=org.apache.kafka.connect.storage.StringConverter\n"
        "transforms.outbox.table.expand.json.payload=true\n"
    )
    option = "transforms.outbox.table.json.payload.empty.array.behavior=optional_string"
    connector.write_text(expanding + option)
    report = await project.cdc(*COMMAND, "--yes", code=2)
    advised = dict(re.findall(r"set\s+(CDC_\w+)=(\w+)", report))

    connector.write_text(expanding)
    await project.cdc(*COMMAND, "--yes")
    relay = FileRelay(source=project.source, path=tmp_path / "events.jsonl")
    async with RelayProcess(project.settings | advised) as process:
        await process.streaming()
        await relay.has(await project.source.insert_event(payload={"items": []}))

    assert json.loads(relay.events()[-1]["value"]) == {"items": []}
