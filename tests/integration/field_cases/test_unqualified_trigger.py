"""A user's trigger names a table without its schema, and our search_path is empty."""

import pytest
from pydantic import SecretStr

from tests.relays.harness import Relay
from tests.relays.to_file import FileRelay
from tests.servers.receiver import Receiver
from walferry_base.errors import ServerRefused, TriggerFailed
from walferry_base.postgres import Target, connect

pytestmark = pytest.mark.postgres

ARCHIVE = """
CREATE SCHEMA "my ""shop"; SET search_path = "my ""shop";
CREATE TABLE archive (); CREATE TYPE mood AS ENUM ('ok');
CREATE FUNCTION keep() RETURNS void LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO archive DEFAULT VALUES; END';
CREATE FUNCTION "on.delete"() RETURNS trigger LANGUAGE plpgsql
    AS $$BEGIN {}; RETURN NULL; END$$;
CREATE TRIGGER archive AFTER DELETE ON public.outbox EXECUTE FUNCTION "on.delete"();
RESET search_path
"""
CHANGE_LOG = """
CREATE TABLE schema_change (command text);
CREATE FUNCTION note() RETURNS event_trigger LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO schema_change VALUES (tg_tag); END';
CREATE EVENT TRIGGER note ON ddl_command_end EXECUTE FUNCTION note()
"""


@pytest.fixture
async def receiver():
    """The HTTP sink keeps its position in Postgres."""
    async with Receiver().listening() as listening:
        yield listening


def statement_in(text):
    return text[text.index("ALTER FUNCTION") :].partition(";")[0]


@pytest.mark.parametrize(
    "body",
    [
        "INSERT INTO archive DEFAULT VALUES",
        "PERFORM keep()",
        'PERFORM "my ""shop".keep()',
        "PERFORM 'ok'::mood",
    ],
)
async def test_printed_statement_mends_a_trigger(source_of, body):
    source = await source_of()
    await source.create_outbox()
    await source.execute(ARCHIVE.format(body))
    async with await connect(Target(dsn=SecretStr(source.dsn))) as connection:
        with pytest.raises(TriggerFailed, match="search_path") as failed:
            await connection.run("DELETE FROM public.outbox")

        await source.execute(statement_in(failed.value.hint))
        await connection.run("DELETE FROM public.outbox")

        with pytest.raises(ServerRefused) as missing:
            await connection.run("DELETE FROM public.missing")
    assert not isinstance(missing.value, TriggerFailed)


@pytest.mark.parametrize("step", ["outbox", "upgrade", "positions"])
async def test_printed_statement_mends_an_event_trigger(
    source_of, tmp_path, receiver, step
):
    source, arguments = await source_of(), ["init", "--yes"]
    relay = FileRelay(source=source, path=tmp_path / "events")
    if step == "upgrade":
        await source.execute(
            "CREATE TABLE outbox (id uuid PRIMARY KEY, aggregatetype text,"
            " aggregateid text, type text, payload jsonb);"
            f" CREATE PUBLICATION {source.publication} FOR TABLE outbox"
        )
        arguments.append("--upgrade")
    elif step == "positions":
        await relay.succeeds(*arguments)
        settings = {"CDC_SINK": "http", "CDC_HTTP_SINK__URL": receiver.url}
        relay = Relay(source=source, overrides=settings)
    await source.execute(CHANGE_LOG)

    code, out, err = await relay.cdc(*arguments)

    assert code != 0
    await source.execute(statement_in(out + err))
    await relay.succeeds(*arguments)
