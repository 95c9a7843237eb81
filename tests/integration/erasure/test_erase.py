"""`cdc erase` deletes all of some aggregates' events, and nothing else."""

import shlex
import uuid

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from tests.relays.erasing import counts
from tests.relays.process import program
from tests.servers.pgbouncer import pgbouncer
from tests.versions import with_oldest_and_newest
from tests.waiting import eventually
from walferry import Inbox
from walferry.inbox.message import published_message

pytestmark = pytest.mark.postgres

PENDING, LEFT, NOTHING = 5, 7, 9
CUSTOMERS, ORDERS = "outbox.event.customer", "outbox.event.order"
READERS = ["slot", pytest.param("polling", marks=pytest.mark.slow)]
COLUMNS = """
    id bigserial, aggregatetype text, aggregateid text, type text, payload jsonb,
    headers jsonb, created_at timestamptz NOT NULL DEFAULT now()"""
TWO_OUTBOXES = f"""
CREATE TABLE plain ({COLUMNS}, PRIMARY KEY (id));
CREATE TABLE split ({COLUMNS}, PRIMARY KEY (id, aggregateid))
    PARTITION BY LIST (aggregateid);
CREATE TABLE split_42 PARTITION OF split FOR VALUES IN ('42');
CREATE TABLE split_rest PARTITION OF split DEFAULT
"""


@pytest.mark.parametrize("reader", READERS)
async def test_it_refuses_until_the_relay_is_done_and_spares_the_others(
    shop_of, reader
):
    shop = await shop_of(CDC_SOURCE=reader)
    made = {kind: await shop.emit(kind, "42") for kind in ("customer", "order")}
    await shop.store(CUSTOMERS, "42", made["customer"])
    await shop.store(ORDERS, "42", made["order"])
    await shop.store(CUSTOMERS, "42", str(uuid.uuid4()), "Pruned")
    invalid = {kind: await shop.emit(kind, "42", "Invalid") for kind in made}
    await shop.emit("customer", "42", "Behind")
    before = await shop.rows(), await shop.stored()

    await shop.erase("customer", "42", "--yes", code=PENDING)  # it has never run
    async with shop.process() as relay:
        await relay.shows("walferry_parked_events", 3)
        planned = await shop.erase("customer", "42", "--dry-run")
        assert await relay.stop() == 0
    await shop.erase("customer", "42", "--yes", code=PENDING)  # nobody can discard
    assert (await shop.rows(), await shop.stored()) == before

    async with shop.process() as relay:
        await relay.streaming()
        erased = await shop.erase("customer", "42", "--yes")
        await shop.erase("customer", "42", "--yes", code=NOTHING)
        await shop.has(last := await shop.emit("order", "1"))
        assert await relay.stop() == 0

    assert (planned["erased"], erased["erased"]) == (False, True)
    assert counts(planned) == counts(erased)
    assert counts(erased) == {
        ("parked", "Behind"): 1,
        ("parked", "Invalid"): 1,
        ("stored", "Made"): 1,
        ("stored", "Pruned"): 1,
        ("outbox", ""): 1,
        ("outbox", "Behind"): 1,
        ("outbox", "Made"): 1,
    }
    assert erased["topics"] == [CUSTOMERS]
    assert await shop.rows() == ["order 1", "order 42", "order 42"]
    assert await shop.stored() == {made["order"]}
    assert await shop.withheld() == {invalid["order"]}
    assert shop.ids() == [*made.values(), last]

    await shop.emit("order", "1")
    refused = await shop.erase("order", "1", "--yes", code=PENDING)
    assert refused["refusal"]
    assert (await shop.rows()).count("order 1") == 2


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize("version", with_oldest_and_newest("18"))
async def test_several_outboxes_with_partitions_skips_and_the_same_numbers(
    shop_of, version, reader
):
    shop = await shop_of(
        version,
        TWO_OUTBOXES,
        CDC_SOURCE=reader,
        CDC_OUTBOX__TABLES="public.plain,public.split",
        CDC_OUTBOX__TOPIC="events",
        CDC_ON_REFUSED="skip",
        CDC_RECORD__KEY_FORMAT="json",
    )
    inbox = Inbox("billing", id_of=lambda message: f"{message.type}:{message.id}")
    async with shop.process() as relay:
        await relay.streaming()
        for table, kind in ("split", "customer"), ("plain", "order"):
            number = await shop.emit(kind, "42", f"{kind}Made", table)
            await shop.store("events", '"42"', number, f"{kind}Made", inbox)
        await shop.emit("customer", "43", "Invalid", "split")
        await shop.emit("customer", "42", table="plain")
        skipped = await shop.emit("order", "43", "Invalid", "plain")
        await shop.emit("customer", "44", table="split")
        await eventually(lambda: len(shop.ids()) == 4)

        erased = await shop.erase("customer", "42", "43", "45", "--yes")
        assert await relay.stop() == 0

    assert erased["keys_not_found"] == ["45"]
    assert await shop.rows("split") == ["customer 44"]
    assert await shop.rows("plain") == ["order 42", "order 43"]
    assert await shop.stored() == {"orderMade:1"}
    assert await shop.withheld("--skipped") == {skipped}
    async with shop.process() as relay:
        await relay.streaming()
        await shop.emit("order", "1", table="plain")
        await eventually(lambda: len(shop.ids()) == 5)
        await shop.succeeds("status")


@pytest.mark.slow
async def test_copy_of_an_unknown_type_is_left_with_a_remedy(shop_of):
    shop = await shop_of(CDC_OUTBOX__TOPIC="events")
    async with shop.process() as relay:
        await relay.streaming()
        for event_type in "Invalid", "Behind":
            await shop.emit("customer", "42", event_type)
            await shop.store("events", "42", str(uuid.uuid4()), event_type)
        await relay.shows("walferry_parked_events", 2)
        await shop.source.execute("DELETE FROM outbox")

        left = await shop.erase("customer", "42", "--yes", code=LEFT)

        assert [one["type"] for one in left["unknown"]] == ["Behind", "Invalid"] * 2
        settings = shop.settings(DATABASE_URL=shop.source.dsn)
        for one in left["unknown"]:
            name, *arguments = shlex.split(one["remedy"])
            module = "cdc.cli" if name == "cdc" else name
            code, out, err = await program(module, arguments, settings)
            assert code == 0, out + err
        await shop.erase("customer", "42", "--yes", code=NOTHING)
    assert shop.ids() == []


@pytest.mark.slow
async def test_all_keys_take_one_scan(shop_of):
    shop = await shop_of()
    await shop.source.execute(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, payload)"
        " SELECT 'customer', n, 'Made', '{}' FROM generate_series(1, 50000) AS n;"
        " ANALYZE outbox"
    )
    await shop.run_once(1)
    await shop.run_once(1)

    async def rows_scanned():
        others = "FROM pg_stat_activity WHERE application_name LIKE 'walferry%%'"
        query = f"SELECT count(*) = 0 {others} AND datname = current_database()"
        await eventually(lambda: shop.source.value(query))
        await shop.source.execute("SELECT pg_stat_force_next_flush()")
        return await shop.source.value(
            "SELECT seq_tup_read FROM pg_stat_user_tables WHERE relname = 'outbox'"
        )

    before = await rows_scanned()
    erased = await shop.erase("customer", *map(str, range(1, 101)), "--yes")

    assert counts(erased) == {("outbox", "Made"): 100}
    assert await rows_scanned() - before == 50002


@pytest.mark.slow
@pytest.mark.parametrize("other", ["slot", "polling"])
async def test_it_waits_for_another_relay_of_the_table(shop_of, other, tmp_path):
    shop = await shop_of()
    theirs = {
        "CDC_NAME": "search",
        "CDC_SOURCE": other,
        "CDC_SLOT__NAME": f"{shop.source.slot}_search",
        "CDC_JSONL__PATH": str(tmp_path / "search"),
    }
    await shop.succeeds("init", "--yes", **theirs)
    await shop.run_once(0, **theirs)
    await shop.emit("customer", "42")
    await shop.run_once()
    await shop.run_once()

    refused = await shop.erase("customer", "42", "--yes", code=PENDING)
    assert "search" in refused["refusal"]

    async with shop.process() as relay, shop.process(**theirs) as second:
        await relay.streaming()
        await second.streaming()
        erased = await eventually(lambda: shop.erase("customer", "42", "--yes"), 90)
    assert any("search" in place for place in erased["not_searched"])
    assert '"42"' in (tmp_path / "search").read_text("utf-8")
    assert "customer 42" not in await shop.rows()


@pytest.mark.slow
async def test_erased_event_is_not_applied_when_the_broker_delivers_it_again(shop_of):
    """It has failed once, so its row only counts attempts, but has the payload."""
    shop, applied = await shop_of(), []
    message = published_message(CUSTOMERS, "42", "{}", {"id": str(uuid.uuid4())})

    def process(handler):
        with psycopg.connect(shop.source.dsn, autocommit=True) as connection:
            Inbox("billing").process(connection, message, handler)

    def fail_and_then_die(*_):
        raise next(errors)

    errors = iter([ValueError, GeneratorExit])
    with pytest.raises(GeneratorExit):
        process(fail_and_then_die)
    assert await shop.stored()

    async with pgbouncer(shop.source.dsn) as pooled:
        await shop.erase("customer", "42", "--yes", inbox=pooled)

    process(lambda _, event: applied.append(event))
    assert (applied, await shop.stored()) == ([], set())


@pytest.mark.slow
async def test_missing_privileges_are_named_before_anything_is_erased(shop_of, topic):
    shop = await shop_of()
    await shop.store(CUSTOMERS, "42", await shop.emit("customer", "42"))
    await shop.run_once()
    await shop.run_once()
    await shop.source.execute(f"CREATE ROLE {topic} LOGIN REPLICATION")
    dsn = make_conninfo(shop.source.dsn, user=topic)
    command = "erase", "customer", "42", "--yes", "--inbox", dsn
    try:
        for _ in range(5):
            code, _, err = await shop.cdc(*command, CDC_POSTGRES__DSN=dsn)
            if code == 0:
                break
            assert await shop.stored()
            await shop.source.execute(err[err.index("GRANT") :])
        assert await shop.stored() == set()
        assert "customer 42" not in await shop.rows()
    finally:
        await shop.source.execute(f"DROP OWNED BY {topic}; DROP ROLE {topic}")


@pytest.mark.slow
async def test_rows_that_a_trigger_keeps_are_not_called_erased(shop_of):
    shop = await shop_of()
    await shop.emit("customer", "42")
    await shop.run_once()
    await shop.run_once()
    await shop.source.execute(
        "CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql"
        " AS 'BEGIN RETURN NULL; END';"
        " CREATE TRIGGER keep BEFORE DELETE ON outbox"
        " FOR EACH ROW EXECUTE FUNCTION keep()"
    )

    assert "erased" not in await shop.output("erase", "customer", "42", "--yes", code=3)


@pytest.mark.slow
async def test_table_without_a_type_column_and_with_uuids_as_keys(shop_of):
    key = str(uuid.uuid4())
    shop = await shop_of(
        ddl="CREATE TABLE customer (id bigserial PRIMARY KEY, aggregateid uuid,"
        " type text, payload jsonb, created_at timestamptz NOT NULL DEFAULT now())",
        CDC_OUTBOX__TABLES="public.customer",
        CDC_OUTBOX__COLUMNS__AGGREGATE_TYPE="",
    )
    async with shop.process() as relay:
        await relay.streaming()
        await shop.source.execute("INSERT INTO customer VALUES (1, %s, '', '1')", key)
        await shop.store(CUSTOMERS, key, str(uuid.uuid4()))

        await shop.output("erase", "order", key, "--yes", code=2)
        await shop.erase("customer", key.upper(), "--yes")

    assert shop.ids() == ["1"]
    assert await shop.source.value("SELECT count(*) FROM customer") == 0
    assert await shop.stored() == set()


@pytest.mark.slow
@pytest.mark.kafka
async def test_events_parked_in_kafka(shop_of, kafka, topics, topic):
    shop = await shop_of(
        CDC_SINK="kafka",
        CDC_KAFKA__BOOTSTRAP_SERVERS=kafka.bootstrap_servers,
        CDC_KAFKA__CREATE_TOPICS="true",
        CDC_KAFKA__STATE_TOPIC=f"{topic}.state",
        CDC_KAFKA__PARKED_TOPIC=f"{topic}.parked",
        CDC_OUTBOX__TOPIC=f"{topic}.{{aggregatetype}}",
    )
    async with shop.process() as relay:
        await relay.streaming(90)
        for event_type in "Invalid", "Behind":
            await shop.emit("customer", "42", event_type)
        await relay.shows("walferry_parked_events", 2)

        await shop.erase("customer", "42", "--yes")

        await shop.emit("customer", "42", "New")
        (record,) = await topics.read(f"{topic}.customer", 1, 60)
    assert dict(record.headers)["type"] == b"New"
    assert await shop.withheld() == set()
