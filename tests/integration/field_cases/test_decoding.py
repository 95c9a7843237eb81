"""Decoding alters a value, reads the wrong table, or misses rows after DDL.

The cases cover large and unusual values, table names, changed columns, partitions and
TRUNCATE. Each runs for every server and plugin of the main job.
"""

import pytest
from psycopg.conninfo import make_conninfo

from cdc.errors import ColumnMissing, RequirementMissing
from cdc.outbox import Columns, Event, TableName, Template
from cdc.runtime.metrics import RelayMetrics
from cdc.runtime.runtime_state import RuntimeState
from cdc.testing import MemorySink
from tests.relays.in_process import relay_source, running
from tests.waiting import eventually
from walferry.outbox import create_delayed_table
from walferry_base.lsn import Lsn
lazy from tests.servers.postgres import Source


def headers_of(event: Event) -> dict[str, bytes | None]:
    return dict(event.headers)


def skipped(runtime: RuntimeState, kind: str) -> float:
    sample = RelayMetrics(runtime).registry.get_sample_value(
        "walferry_changes_skipped_total", {"kind": kind}
    )
    return sample or 0.0


async def confirmed(source: Source) -> Lsn:
    row = await source.slot_row()
    assert row is not None
    return Lsn.parse(row["confirmed_flush_lsn"])


async def reaches_the_end(source: Source) -> None:
    """Wait until the slot has confirmed everything written so far."""
    end = Lsn.parse(await source.value("SELECT pg_current_wal_lsn()::text"))

    async def is_there() -> bool:
        return await confirmed(source) >= end

    await eventually(is_there, 15.0, what=f"the slot reaches {end}")


async def test_update_is_not_an_event_and_large_payload_is_complete(
    source: Source,
) -> None:
    await source.create_outbox()
    await source.execute("ALTER TABLE outbox ALTER payload SET STORAGE EXTERNAL")
    await source.execute("ALTER PUBLICATION walferry SET (publish = 'insert, update')")
    sink, runtime = MemorySink(), RuntimeState()

    async with running(relay_source(source), sink, runtime):
        event_id = await source.insert_event(payload={"x": "y" * 20_000})
        await source.execute("UPDATE outbox SET type = 'Changed2'")
        await source.insert_event("order", "behind")
        await sink.wait_for(2)
        await reaches_the_end(source)

    first, second = sink.events
    assert headers_of(first)["id"] == event_id.encode()
    assert first.value == b'{"x": "' + b"y" * 20_000 + b'"}'
    assert second.key == b"behind"
    assert skipped(runtime, "update") == 1


async def test_nan_and_infinities_are_distinct_from_null(source: Source) -> None:
    """Limitation: wal2json itself prints them as null."""
    await source.create_outbox()
    await source.execute("ALTER TABLE outbox ADD amount numeric, ADD ratio float8")
    sink = MemorySink()
    numbers = (
        ("amount", Template.parse("{amount}")),
        ("ratio", Template.parse("{ratio}")),
    )
    infinite = "NULL" if source.version == "13" else "'Infinity'"

    async with running(relay_source(source, record_headers=numbers), sink):
        await source.execute(
            "INSERT INTO outbox (aggregatetype, aggregateid, type, amount, ratio)"
            " VALUES ('o', '1', 't', NULL, NULL), ('o', '1', 't', 'NaN', 'NaN'),"
            f" ('o', '1', 't', {infinite}, 'Infinity'),"
            " ('o', '1', 't', '-Infinity', '-Infinity'),"
            " ('o', '1', 't', 123456789012345678.0123456789, 1e-10)"
        )
        events = await sink.wait_for(5)

    seen = [(headers_of(e)["amount"], headers_of(e)["ratio"]) for e in events]
    assert seen[4] == (b"123456789012345678.0123456789", b"1e-10")
    if source.plugin == "wal2json":
        assert seen[:4] == [(None, None)] * 4
    else:
        assert seen[:4] == [
            (None, None),
            (b"NaN", b"NaN"),
            (b"Infinity", b"Infinity"),
            (b"-Infinity", b"-Infinity"),
        ]


async def test_bytea_is_exact_whatever_the_roles_output_format(
    source: Source,
) -> None:
    await source.create_outbox()
    await source.execute("ALTER TABLE outbox ADD raw bytea")
    role = f"escape_{source.slot}"
    await source.execute(f"CREATE ROLE {role} LOGIN REPLICATION")
    await source.execute(f"ALTER ROLE {role} SET bytea_output = 'escape'")
    sink = MemorySink()
    subject = relay_source(
        source,
        dsn=make_conninfo(source.dsn, user=role),
        columns=Columns(payload=("raw",)),
    )

    async with running(subject, sink):
        await source.execute(
            "INSERT INTO outbox (aggregatetype, aggregateid, type, raw) VALUES"
            " ('o', '1', 't', '\\x00ff5c78'), ('o', '1', 't', '\\x'),"
            " ('o', '1', 't', NULL)"
        )
        events = await sink.wait_for(3)

    assert [event.value for event in events] == [b"\x00\xff\x5c\x78", b"", None]
    await source.execute(f"DROP ROLE {role}")


async def test_extreme_times_match_the_postgres_text(
    source: Source,
) -> None:
    await source.create_outbox()
    await source.execute("ALTER TABLE outbox ADD due timestamptz, ADD d date")
    sink = MemorySink()
    times = (("due", Template.parse("{due}")), ("d", Template.parse("{d}")))

    async with running(relay_source(source, record_headers=times), sink):
        await source.execute(
            "INSERT INTO outbox (aggregatetype, aggregateid, type, due, d) VALUES"
            " ('o', '1', 't', 'infinity', 'infinity'),"
            " ('o', '1', 't', '-infinity', '-infinity'),"
            " ('o', '1', 't', '0044-03-15 00:00:00+00 BC', '0044-03-15 BC'),"
            " ('o', '1', 't', '294276-12-31 00:00:00+00', '5874897-12-31'),"
            " ('o', '1', 't', '2024-02-29 23:59:60+00', '2024-02-29')"
        )
        events = await sink.wait_for(5)
        await reaches_the_end(source)

    assert [(headers_of(e)["due"], headers_of(e)["d"]) for e in events] == [
        (b"infinity", b"infinity"),
        (b"-infinity", b"-infinity"),
        (b"0044-03-15 00:00:00+00 BC", b"0044-03-15 BC"),
        (b"294276-12-31 00:00:00+00", b"5874897-12-31"),
        (b"2024-03-01 00:00:00+00", b"2024-02-29"),
    ]


async def test_json_text_passes_through_byte_for_byte(source: Source) -> None:
    await source.create_outbox()
    await source.execute("ALTER TABLE outbox ADD j json, ADD t text")
    text = (
        r'{"a":"tab\t nl\n quote\" back\\ slash\/ euro€ emoji😀 esc\ud83d\ude00'
        r' nul\u0000 sep\u2028",  "a" :1}'
    )
    as_json, as_text = MemorySink(), MemorySink()

    async with running(relay_source(source, columns=Columns(payload=("j",))), as_json):
        await source.execute(
            "INSERT INTO outbox (aggregatetype, aggregateid, type, j, t)"
            " VALUES ('o', '1', 't', %s, E'\\x01\\x1f\\t')",
            text,
        )
        await as_json.wait_for(1)
    async with running(relay_source(source, columns=Columns(payload=("t",))), as_text):
        await source.execute(
            "INSERT INTO outbox (aggregatetype, aggregateid, type, t)"
            " VALUES ('o', '1', 't', E'\\x01\\x1f\\t')"
        )
        await as_text.wait_for(1)

    assert as_json.events[0].value == text.encode()
    assert as_text.events[-1].value == b"\x01\x1f\t"


ODD = TableName("We.ird Sch", "Out,box*")


async def _odd_table(source: Source) -> None:
    await source.execute('CREATE SCHEMA "We.ird Sch"')
    await source.execute('CREATE SCHEMA "we.ird sch"')
    await source.create_outbox()
    for table in (str(ODD), '"we.ird sch"."out,box*"'):
        await source.execute(f"CREATE TABLE {table} (LIKE outbox INCLUDING ALL)")
        await source.execute(f"ALTER PUBLICATION walferry ADD TABLE {table}")


async def test_only_the_table_that_was_named_is_read(source: Source) -> None:
    await _odd_table(source)
    sink = MemorySink()

    async with running(relay_source(source, tables=(ODD,)), sink):
        for table, key in (
            ('"we.ird sch"."out,box*"', "wrong"),
            (str(ODD), "right"),
            ("outbox", "wrong too"),
            (str(ODD), "right again"),
        ):
            await source.execute(
                f"INSERT INTO {table} (aggregatetype, aggregateid, type)"
                f" VALUES ('o', '{key}', 't')"
            )
        await sink.wait_for(2)
        await reaches_the_end(source)

    assert [event.key for event in sink.events] == [b"right", b"right again"]


async def test_table_name_in_the_wrong_case_is_refused_before_anything_is_read(
    source: Source,
) -> None:
    await _odd_table(source)
    before = await confirmed(source)
    wrong = TableName("We.ird Sch", "out,box*")

    with pytest.raises(RequirementMissing, match="Out,box"):
        async with running(relay_source(source, tables=(wrong,)), MemorySink()):
            pass

    assert await confirmed(source) == before


async def test_columns_may_change_but_a_rename_stops_the_relay(
    source: Source,
) -> None:
    await source.create_outbox()
    sink = MemorySink()

    async def event(key: str) -> None:
        await source.insert_event("order", key)

    async def until_the_rename() -> None:
        async with running(relay_source(source), sink) as session:
            await event("1")
            await source.execute("ALTER TABLE outbox ADD note text DEFAULT 'd'")
            await event("2")
            await source.execute("ALTER TABLE outbox DROP COLUMN note")
            await event("3")
            connection = await source.open()
            async with connection.transaction():
                await event("4")
                await source.execute("ALTER TABLE outbox ADD z int")
                await event("5")
            await sink.wait_for(5)
            await source.execute("ALTER TABLE outbox RENAME aggregateid TO agg")
            await source.execute(
                "INSERT INTO outbox (aggregatetype, agg, type) VALUES ('o', '6', 't')"
            )
            await eventually(lambda: session.stream and session.stream.ended.is_set())

    with pytest.raises((ColumnMissing, RequirementMissing), match="aggregateid"):
        await until_the_rename()

    assert [event.key for event in sink.events] == [b"1", b"2", b"3", b"4", b"5"]

    columns = Columns(key=("aggregateid", "agg"), headers=("headers",))
    async with running(relay_source(source, columns=columns), sink):
        await sink.wait_for(6)
        await reaches_the_end(source)

    assert sink.events[-1].key == b"6"


PARTITIONED = """
CREATE TABLE outbox (
    id uuid DEFAULT gen_random_uuid(), aggregatetype text NOT NULL,
    aggregateid text NOT NULL, type text NOT NULL, payload jsonb, headers jsonb,
    created_at timestamptz NOT NULL DEFAULT now(), PRIMARY KEY (id, created_at)
) PARTITION BY RANGE (created_at)
"""


async def test_rows_of_later_partitions_belong_to_the_parent(
    source: Source,
) -> None:
    await source.create_outbox(PARTITIONED)
    await source.execute("CREATE TABLE outbox_rest PARTITION OF outbox DEFAULT")
    sink = MemorySink()
    topic = "{schema}.{table}"

    async def insert(table: str, key: str, at: str) -> None:
        await source.execute(
            f"INSERT INTO {table} (aggregatetype, aggregateid, type, created_at)"
            " VALUES ('o', %s, 't', %s)",
            key,
            at,
        )

    async with running(relay_source(source, topic=topic), sink):
        await insert("outbox", "rest", "2020-01-01")
        await source.execute(
            "CREATE TABLE outbox_later PARTITION OF outbox"
            " FOR VALUES FROM ('2031-01-01') TO ('2031-02-01')"
        )
        await insert("outbox", "later", "2031-01-15")
        await insert("outbox_later", "leaf", "2031-01-16")
        await sink.wait_for(3)
        await reaches_the_end(source)

    assert [event.key for event in sink.events] == [b"rest", b"later", b"leaf"]
    assert {event.topic for event in sink.events} == {"public.outbox"}


async def test_table_with_rows_may_become_a_partition(
    source: Source,
) -> None:
    """wal2json names it like any other table, before and after."""
    if (source.version, source.plugin) == ("14", "pgoutput"):
        pytest.skip("the relay stops: see recovery/test_attach_on_14.py")
    await source.create_outbox(PARTITIONED)
    await source.execute("CREATE TABLE outbox_rest PARTITION OF outbox DEFAULT")
    await source.execute("CREATE TABLE outbox_next (LIKE outbox INCLUDING DEFAULTS)")
    sink = MemorySink()

    async def insert(table: str, key: str) -> None:
        await source.execute(
            f"INSERT INTO {table} (aggregatetype, aggregateid, type, created_at)"
            " VALUES ('o', %s, 't', '2031-01-15')",
            key,
        )

    async with running(relay_source(source), sink):
        await insert("outbox_next", "before")
        await source.insert_event("order", "first")
        await sink.wait_for(1)
        await source.execute(
            "ALTER TABLE outbox ATTACH PARTITION outbox_next"
            " FOR VALUES FROM ('2031-01-01') TO ('2031-02-01')"
        )
        await insert("outbox", "second")
        await insert("outbox_next", "third")
        await reaches_the_end(source)

    assert [event.key for event in sink.events] == [b"first", b"second", b"third"]


@pytest.mark.parametrize(
    "leave",
    ["DROP TABLE outbox_rest", "ALTER TABLE outbox DETACH PARTITION outbox_rest"],
)
async def test_dropped_partition_stops_wal2json_but_not_pgoutput(
    source: Source, leave: str
) -> None:
    await source.create_outbox(PARTITIONED)
    await source.execute("CREATE TABLE outbox_rest PARTITION OF outbox DEFAULT")
    before = Lsn.parse(await source.value("SELECT pg_current_wal_lsn()::text"))
    await source.insert_event("order", "1")
    await source.execute(leave)
    sink = MemorySink()

    if source.plugin == "pgoutput":
        async with running(relay_source(source), sink):
            await sink.wait_for(1)
        return
    with pytest.raises(RequirementMissing, match="outbox_rest"):
        async with running(relay_source(source), sink) as session:
            await eventually(lambda: session.stream and session.stream.ended.is_set())
    assert sink.events == []
    assert await confirmed(source) <= before
    if leave.startswith("ALTER"):
        # The remedy that the message names.
        await source.execute("ALTER TABLE outbox ATTACH PARTITION outbox_rest DEFAULT")
        async with running(relay_source(source), sink):
            await sink.wait_for(1)


async def test_lookalike_table_does_not_stop_the_relay(
    source: Source,
) -> None:
    """Whatever happens to it between the inserts and their decoding."""
    await source.create_outbox(PARTITIONED)
    await source.execute("CREATE TABLE outbox_rest PARTITION OF outbox DEFAULT")
    await source.execute("CREATE TABLE archive (LIKE outbox)")
    await source.insert_event("order", "1")
    await source.execute("INSERT INTO archive SELECT * FROM outbox")
    await source.execute("GRANT SELECT ON archive TO PUBLIC")
    await source.execute("ALTER TABLE archive ADD CHECK (type <> '')")
    await source.execute("TRUNCATE archive")
    await source.execute("VACUUM FULL archive")
    sink = MemorySink()

    async with running(relay_source(source), sink):
        await source.insert_event("order", "2")
        await sink.wait_for(2)
        await reaches_the_end(source)

    assert [event.key for event in sink.events] == [b"1", b"2"]


async def test_dropped_table_of_delayed_events_is_not_taken_for_a_partition(source):
    await source.create_outbox(PARTITIONED)
    await source.execute("CREATE TABLE outbox_rest PARTITION OF outbox DEFAULT")
    await source.execute(create_delayed_table())
    await source.execute(
        "INSERT INTO outbox_delayed (id, aggregatetype, aggregateid, type, due_at)"
        " VALUES (gen_random_uuid(), 'order', '1', 'Overdue', now())"
    )
    await source.execute("DROP TABLE outbox_delayed")
    await source.insert_event("order", "2")
    sink = MemorySink()

    async with running(relay_source(source), sink):
        await sink.wait_for(1)

    assert [event.key for event in sink.events] == [b"2"]


async def test_truncate_is_counted_and_other_events_are_published(
    source: Source,
) -> None:
    await source.create_outbox()
    await source.execute("CREATE TABLE noise (id bigserial PRIMARY KEY)")
    await source.execute(
        "ALTER PUBLICATION walferry SET (publish = 'insert, update, delete, truncate')"
    )
    await source.execute("ALTER PUBLICATION walferry ADD TABLE noise")
    sink, runtime = MemorySink(), RuntimeState()
    connection = await source.open()

    async with running(relay_source(source), sink, runtime):
        async with connection.transaction():
            await source.insert_event("order", "1")
            await source.execute("TRUNCATE outbox, noise CASCADE")
            await source.insert_event("order", "2")
        await source.execute("TRUNCATE outbox RESTART IDENTITY")
        await sink.wait_for(2)
        await reaches_the_end(source)

    assert [event.key for event in sink.events] == [b"1", b"2"]
    assert skipped(runtime, "truncate") >= 2
