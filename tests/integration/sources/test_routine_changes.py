"""A change that cannot affect events stops nothing."""

import json

import pytest

from tests.integration.sources.polling.relays import polling_relay
from tests.relays.to_file import FileRelay

pytestmark = pytest.mark.postgres

ROUTINE = (
    "REASSIGN OWNED BY {first} TO {second}",
    "GRANT SELECT ON outbox TO {first}; GRANT ALL ON outbox_seq_seq TO {first}",
    "GRANT USAGE ON SCHEMA public TO {first}; REVOKE ALL ON outbox FROM {first}",
    "ALTER TABLE outbox ADD note text DEFAULT 'x', ADD noise real DEFAULT random()",
    "ALTER TABLE outbox DROP note, SET (fillfactor = 90), REPLICA IDENTITY FULL",
    "CREATE INDEX ON outbox (created_at); COMMENT ON TABLE outbox IS 'events'",
    "REINDEX TABLE outbox; CLUSTER outbox USING outbox_pkey; ANALYZE outbox",
    "DROP OWNED BY {first}; DROP ROLE {first}",
)


@pytest.fixture
async def relay_of(source_of, tmp_path):
    """Return a relay whose table and publication belong to a role of their own."""
    made = []

    async def make(kind=FileRelay, plugin="pgoutput"):
        source = await source_of("18" if plugin == "pgoutput" else "15", plugin)
        relay = kind(source=source, path=tmp_path / "events")
        relay.roles = {name: f"{name}_{source.slot}" for name in ("first", "second")}
        await relay.succeeds("init")
        await change(relay, "CREATE ROLE {first}; CREATE ROLE {second}")
        made.append(relay)
        await change(relay, "ALTER TABLE outbox OWNER TO {first}")
        if kind is FileRelay and plugin == "pgoutput":
            await change(relay, "ALTER PUBLICATION walferry OWNER TO {first}")
        return relay

    yield make
    for relay in made:
        await change(relay, "DROP OWNED BY {second}; DROP ROLE {second}")


async def change(relay, statements):
    await relay.source.execute(statements.format(**relay.roles))


@pytest.mark.parametrize(
    ("kind", "plugin"),
    [
        (FileRelay, "pgoutput"),
        pytest.param(FileRelay, "wal2json", marks=pytest.mark.slow),
        (polling_relay, "pgoutput"),
    ],
    ids=["pgoutput", "wal2json", "polling"],
)
async def test_routine_changes_stop_no_running_or_restarted_relay(
    relay_of, kind, plugin
):
    relay = await relay_of(kind, plugin)
    ids = [await relay.source.insert_event()]
    async with relay.process() as running:
        await relay.has(*ids)
        for statements in ROUTINE:
            await change(relay, statements)
            ids.append(await relay.source.insert_event())
            await relay.has(*ids)
        assert await running.stop() == 0
    await change(relay, "REASSIGN OWNED BY {second} TO CURRENT_USER")

    ids += await relay.run_once(1)

    assert relay.ids() == ids


async def test_new_owner_does_not_hide_other_options_of_the_publication(relay_of):
    relay = await relay_of()
    await relay.run_once(1)
    await change(relay, "ALTER PUBLICATION walferry SET (publish = 'update')")
    await relay.source.insert_event()
    await change(relay, "ALTER PUBLICATION walferry SET (publish = 'insert, update')")
    await change(relay, "REASSIGN OWNED BY {first} TO {second}")

    assert "publication walferry" in await relay.refuses()


async def test_fingerprint_without_an_owner_acquires_one(relay_of):
    """Releases before 0.4.0 recorded only the row versions."""
    relay = await relay_of()
    ids = await relay.run_once(1)
    stored = json.loads(relay.sidecar.read_bytes())
    del stored[relay.name]["position"]["fingerprint"]["owner of publication walferry"]
    relay.sidecar.write_text(json.dumps(stored))

    ids += await relay.run_once(1)
    await change(relay, "REASSIGN OWNED BY {first} TO {second}")
    ids += await relay.run_once(1)

    assert relay.ids() == ids
