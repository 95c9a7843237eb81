"""From an existing outbox table to its first published event."""

import re
import shlex
import tomllib

import pytest

from tests.relays.process import RelayProcess, program
from tests.relays.terminal import Terminal

pytestmark = pytest.mark.postgres

UUID = "uuid DEFAULT gen_random_uuid()"
NOW = "timestamptz DEFAULT now()"
# The columns with defaults come last. NAME is unique, and ends up in the topic.
SHAPES = {
    "bigserial": (
        "NAME",
        (
            "aggregate_id text, event_type text, payload jsonb, id bigserial,"
            " created_at"
            f" {NOW}"
        ),
    ),
    "polled": (
        "NAME",
        (
            f"aggregate_id int, event_type text, payload json, event_id {UUID},"
            " published_at timestamptz"
        ),
    ),
    "snake_case": (
        "app.outbox_events",
        (
            f"aggregate_id text, event_type text, payload text, id {UUID},"
            " aggregate_type"
            " text DEFAULT 'NAME'"
        ),
    ),
    "camelCase": (
        '"OutboxEvent"',
        f""""aggregateId" text, "eventType" text, "eventData" jsonb, "eventId" {UUID},
        "aggregateType" text DEFAULT 'NAME', "createdAt" {NOW}""",
    ),
    "debezium": (
        "outbox",
        (
            f"aggregateid varchar(255), type varchar(255), payload jsonb, id {UUID},"
            " aggregatetype varchar(255) DEFAULT 'NAME'"
        ),
    ),
    "messages": (
        "app.messages",
        (
            "key bytea, message_type text, body bytea, message_id serial, metadata"
            " jsonb,"
            " topic text DEFAULT 'outbox.event.NAME'"
        ),
    ),
}
SIMPLE = f"CREATE TABLE events ({SHAPES['bigserial'][1]})"
TWO_IDS = "CREATE TABLE events (id serial, event_id uuid, order_id int, payload jsonb)"


@pytest.mark.kafka
@pytest.mark.parametrize("shape", SHAPES)
async def test_table_reaches_kafka_with_one_init_and_run(project, kafka, topics, shape):
    name = project.source.slot
    table, columns = (text.replace("NAME", name) for text in SHAPES[shape])
    await project.sql(f"CREATE SCHEMA app; CREATE TABLE {table} ({columns})")
    insert = f"INSERT INTO {table} VALUES ('7', 'Placed', '[%d]')"
    await project.sql(insert % 1)
    await project.sql(insert % 2)
    project.settings |= {
        "CDC_SINK": "kafka",
        "CDC_KAFKA__BOOTSTRAP_SERVERS": kafka.bootstrap_servers,
        "CDC_KAFKA__TOPIC_PARTITIONS": "1",
    }

    typed = table.removeprefix("app.").strip('"').lower()
    shown = await project.cdc("init", "--table", typed, "--yes")
    async with RelayProcess(project.settings) as relay:
        await relay.streaming()
        await project.sql(insert % 3)
        (record,) = await topics.read(f"outbox.event.{name}", 1)
    await topics.delete(record.topic)

    assert f"topic   {record.topic}\n    key     7\n    value   [2]\n" in shown
    assert (record.key, record.value) == (b"7", b"[3]")
    assert dict(record.headers)["type"] == b"Placed"


async def test_nothing_is_written_without_confirmation(project, tmp_path):
    await project.sql(SIMPLE)

    assert "--yes" in await project.cdc("init", "--table", "events", code=2)
    assert '-- key = "aggregate_id"' in await project.cdc(
        "init", "--table", "events", "--print"
    )

    assert not (tmp_path / "cdc.toml").exists()
    assert await project.source.slot_row() is None


async def test_existing_settings_are_kept(project, tmp_path):
    await project.sql(f"{SIMPLE}; CREATE TABLE other (LIKE events)")
    file = tmp_path / "cdc.toml"
    file.write_text("# ours\n[outbox.columns]\nkey = 'event_type'\n")

    await project.cdc("init", "--table", "events", "--yes")
    saved = file.read_text()
    assert "nothing was missing" in await project.cdc("init", "--table", "events")
    refusal = await project.cdc("init", "--table", "other", "--yes", code=2)

    assert "CDC_OUTBOX__TABLES (cdc.toml)" in refusal
    assert file.read_text() == saved
    assert "# ours" in saved
    assert tomllib.loads(saved).keys() == {"outbox", "retention"}
    assert tomllib.loads(saved)["outbox"]["columns"]["key"] == "event_type"


async def test_ambiguous_columns_name_their_settings(project):
    await project.sql(TWO_IDS)
    command = "init", "--table", "events", "--yes", "--config", "shop.toml"

    answers = dict(
        re.findall(r"set (CDC_\w+)=(\w+)", await project.cdc(*command, code=2))
    )
    await project.cdc(*command, **answers)

    assert list(answers.values()) == ["id", "order_id"]
    assert "COLUMNS__KEY=order_id" in await project.cdc(
        "--config", "shop.toml", "config"
    )


async def test_settings_listed_for_unpublished_columns_are_saved(project, tmp_path):
    await project.sql(
        "CREATE TABLE events (id serial, payload jsonb, partition int, owner text)"
    )
    command = "init", "--table", "events"
    listed = re.findall(r"CDC_\w+=.+", await project.cdc(*command, code=2))
    settings = dict(shlex.split(one)[0].split("=", 1) for one in listed)

    await project.cdc(*command, "--yes", **settings)

    saved = tomllib.loads((tmp_path / "cdc.toml").read_text())
    assert saved["outbox"]["columns"]["partition"] == "partition"
    assert saved["record"]["headers"] == {"owner": "{owner}"}
    assert "nothing was missing" in await project.cdc(*command)


async def test_init_does_not_write_constant_header_values_to_cdc_toml(
    project, tmp_path
):
    await project.sql(SIMPLE)

    await project.cdc(
        "init", "--table", "events", "--yes", CDC_RECORD__HEADERS='{"key": "hunter2"}'
    )

    assert "hunter2" not in (tmp_path / "cdc.toml").read_text()


async def test_sole_candidate_for_the_id_column_is_reported_as_a_guess(project):
    await project.sql("CREATE TABLE events (token uuid, payload jsonb)")

    refusal = await project.cdc("init", "--table", "events", "--yes", code=2)

    assert "is only a guess: set CDC_OUTBOX__COLUMNS__ID=token" in refusal


async def test_init_prompts_for_ambiguous_columns_on_a_terminal(project):
    await project.sql(TWO_IDS)

    async with Terminal("init", "--table", "events", settings=project.settings) as user:
        for question, answer in (
            ("[2] event_id", "2"),
            ("[2] none", "none"),
            ("[y/N]", "y"),
        ):
            await user.shows(question)
            user.type(f"{answer}\n")
        assert await user.exited() == 0

    assert "no key" in user.text
    assert "COLUMNS__ID=event_id" in await project.cdc("config")


@pytest.mark.parametrize(("table", "code"), [('"My_Outbox"', 0), ("outbox", 3)])
async def test_plain_init_points_to_the_existing_outbox(project, table, code):
    await project.sql(SIMPLE.replace("events", table))

    (command,) = re.findall(
        r"cdc (init --table .*)", await project.cdc("init", code=code)
    )
    await project.cdc(*shlex.split(command), "--yes")

    assert await project.check("failure") == {}
    await project.sql(f"INSERT INTO {table} VALUES ('7', 'Placed', '1')")
    async with RelayProcess(project.settings) as relay:
        await relay.shows("walferry_events_published_total", 1)


async def test_slots_command_uses_cdc_toml_unless_libpq_variables_differ(
    project, tmp_path
):
    dsn, slot = project.settings.pop("CDC_POSTGRES__DSN"), project.source.slot
    (tmp_path / "cdc.toml").write_text(f'[postgres]\ndsn = "{dsn}"\n')
    await project.cdc("init")
    settings = project.settings | {"PGHOST": str(tmp_path)}

    code, out, _ = await program(
        "slots.cli", ["list", "--sample", "0"], project.settings
    )
    assert (code, slot in out) == (0, True)
    drop = ["drop", slot, "--yes", "--force"]
    _, _, err = await program("slots.cli", drop, settings)
    assert "PGHOST takes precedence" in err
    assert await project.source.slot_row() is not None
    await program("slots.cli", [*drop, "--config", "cdc.toml"], settings)
    assert await project.source.slot_row() is None


@pytest.mark.parametrize(("column", "code"), [("topic", 3), ("routing_key", 2)])
async def test_init_saves_no_config_when_the_topic_column_is_ambiguous(
    project, tmp_path, column, code
):
    await project.sql(f"{SIMPLE}; ALTER TABLE events ADD {column} text")
    await project.sql("INSERT INTO events VALUES ('7', 'Placed', '1')")
    command = "init", "--table", "events", "--yes"

    assert "CDC_OUTBOX__TOPIC" in await project.cdc(*command, code=code)

    assert not (tmp_path / "cdc.toml").exists()
    assert "topic   orders" in await project.cdc(*command, CDC_OUTBOX__TOPIC="orders")
