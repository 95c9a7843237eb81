"""Which parked and stored events `cdc erase` takes for an aggregate's."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cdc.app.erasure.ownership import Copy, Layout, Ownership, Place
from cdc.errors import RequirementMissing
from cdc.outbox.mapping import Columns, Encoding, EventMapping, TableName
from cdc.outbox.topic import DEFAULT_TOPIC, Template, any_name
from cdc.wal.changes import Column, ColumnType

UUID = "0b7e6a52-9f0c-4c0e-8a55-3f1d1c2b7a10"
COLUMNS = "id", "aggregatetype", "aggregateid", "type", "payload", "region"
WITHOUT_TYPE = [name for name in COLUMNS if name != "aggregatetype"]


def ownership(
    topic=DEFAULT_TOPIC,
    *,
    tables=frozendict(outbox=COLUMNS),
    of=("customer", "42"),
    key_type=ColumnType.TEXT,
    **options,
):
    template = Template.parse(topic, any_name) if isinstance(topic, str) else topic
    mapping = EventMapping(topic=template, **{"columns": Columns(), **options})
    found = Ownership(mapping, of[0], of[1:])
    for table, names in tables.items():
        columns = [
            Column(name, key_type if name == "aggregateid" else ColumnType.TEXT)
            for name in names
        ]
        found.add_outbox(Layout.of(mapping, TableName("public", table), names), columns)
    return found


def copy(topic, event_id="7", key=b"42", event_type="Made", place=Place.PARKED):
    return Copy(place, "shop", "name", event_id, key, event_type, topic)


@pytest.mark.parametrize(
    ("template", "topic", "is_theirs"),
    [
        (DEFAULT_TOPIC, "outbox.event.customer", True),
        (DEFAULT_TOPIC, "outbox.event.order", False),
        (DEFAULT_TOPIC, "outbox.event.customer.address", False),
        (DEFAULT_TOPIC, "payments", None),
        ("{aggregatetype}", "", None),
        ("events", "events", None),
        ("{region}", "customer", None),
        ("{aggregatetype}.{type}", "customer.Made", True),
        ("{aggregatetype}.{type}", "customer.address.Made", False),
        ("{aggregatetype}.{aggregateid}", "customer.42", True),
        ("{aggregatetype}_{region}", "customer_eu", True),
        ("{aggregatetype}_{region}", "order_eu", False),
        ("{aggregatetype}_{region}", "customer_address_eu", None),
        ("{region}.{aggregatetype}", "eu.vip.customer", None),
        ("{table}.{aggregatetype}", "outbox.customer", True),
    ],
)
def test_topic_decides_for_a_copy_without_a_row(template, topic, is_theirs):
    assert ownership(template).is_theirs(copy(topic)) is is_theirs


words = st.text("ab.", min_size=1, max_size=4)


@given(
    st.lists(st.sampled_from(["{aggregatetype}", "{type}", "{region}", ".", "a"])),
    st.tuples(words, words, words, words),
    st.booleans(),
)
def test_topic_never_gives_a_wrong_answer(parts, values, knows_type):
    wanted, actual, event_type, region = values
    template = "".join(parts)
    topic = template.format(aggregatetype=actual, type=event_type, region=region)

    found = ownership(template, of=(wanted, "42"))

    event = copy(topic, event_type=event_type * knows_type)
    assert found.is_theirs(event) in (None, wanted == actual)


def test_inbox_has_the_routing_key_without_the_exchange():
    template = Template.parse("{aggregatetype}.{type}")
    found = ownership(template.prefixed(Template.parse("{region}")))

    assert found.is_theirs(copy("eu/customer.Made"))
    assert found.is_theirs(copy("customer.Made", place=Place.STORED))


@pytest.mark.parametrize("template", [DEFAULT_TOPIC, "events.{table}"])
def test_name_of_a_table_without_the_column_is_the_aggregate_type(template):
    tables = dict.fromkeys(["customer", "order"], WITHOUT_TYPE)
    found = ownership(template, tables=tables, columns=Columns(aggregate_type=()))

    for name in tables:
        topic = template.format(aggregatetype=name, table=name)
        assert found.is_theirs(copy(topic)) is (name == "customer")


def test_table_without_a_key_is_refused():
    with pytest.raises(RequirementMissing):
        ownership(columns=Columns(key=()))


def test_row_with_a_unique_id_decides_whatever_the_key_and_topic():
    found = ownership()
    found.add_row(UUID, "42", "Made", is_theirs=True)

    event = copy("outbox.event.order", UUID, key=None)
    assert found.is_theirs(event)
    assert not found.needs_row(event)


def test_copy_with_another_key_is_kept():
    found, event = ownership(), copy("outbox.event.customer", key=b"420")

    assert found.is_theirs(event) is False
    assert not found.needs_row(event)


def test_row_of_another_aggregate_settles_a_shared_topic():
    found, event = ownership("events"), copy("events", UUID)
    assert found.needs_row(event)

    found.add_row(UUID, "42", "Made", is_theirs=False)

    assert found.is_theirs(event) is False


def test_number_that_two_tables_use_needs_the_event_type_or_the_topic():
    found = ownership()
    found.add_row("7", "42", "Joined", is_theirs=True)
    found.add_row("7", "42", "Paid", is_theirs=False)

    assert found.needs_row(copy("outbox.event.customer"))
    assert found.is_theirs(copy("", event_type="Joined")) is True
    assert found.is_theirs(copy("", event_type="Paid")) is False
    assert found.is_theirs(copy("", event_type="")) is None
    assert found.is_theirs(copy("outbox.event.customer", event_type="")) is True
    assert found.is_theirs(copy("outbox.event.order", event_type="Joined")) is None


@pytest.mark.parametrize(
    ("key_format", "sent"),
    [
        ("json", b'"42"'),
        ("json", b"42"),  # after a consumer's deserializer
        (
            "json_schema",
            b'{"schema":{"type":"string","optional":false},"payload":"42"}',
        ),
    ],
)
def test_key_is_recognized_in_its_format(key_format, sent):
    found = ownership(encoding=Encoding(key_format=key_format))

    assert found.is_theirs(copy("outbox.event.customer", key=sent))


def test_binary_key_is_given_as_postgres_prints_it():
    found = ownership(of=("customer", r"\x00ff", "no bytes"), key_type=ColumnType.BYTEA)

    assert found.is_theirs(copy("outbox.event.customer", key=b"\x00\xff"))
