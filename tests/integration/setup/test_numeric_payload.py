"""wal2json would send a NaN payload as a tombstone."""

import re

import pytest

from tests.relays.to_file import FileRelay

pytestmark = pytest.mark.postgres

INSERT = (
    "INSERT INTO outbox (aggregatetype, aggregateid, type, payload)"
    " VALUES ('sensor', 1, 'Read', 'NaN'::float8)"
)


@pytest.mark.parametrize("type_", ["numeric(9, 2)", "real", "double precision"])
async def test_numeric_payload_is_refused_until_it_is_text(source_of, tmp_path, type_):
    source = await source_of("15", "wal2json")
    await source.execute(
        "CREATE TABLE outbox (id serial PRIMARY KEY, aggregatetype text,"
        f" aggregateid numeric, type text, payload {type_})"
    )
    await source.create_slot()
    relay = FileRelay(source=source, path=tmp_path / "events")

    _, remedy = await relay.stops(3)
    (alter,) = re.findall("ALTER TABLE .*;", remedy)
    assert alter in await relay.output("init", "--yes", code=3)

    await source.execute(alter)
    await source.execute(INSERT)
    async with relay.process():
        await relay.has("1")
    assert [event["value"] for event in relay.events()] == ["NaN"]
