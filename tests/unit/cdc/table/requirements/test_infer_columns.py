"""Columns are mapped by name and type, and never silently guessed."""

import pytest

from cdc.table.requirements.infer_columns import looks_like_outbox, propose

TIME = "timestamp with time zone"


@pytest.mark.parametrize(
    ("types", "role", "expected"),
    [
        ({"aggregate_id": "text"}, "aggregate_type", None),
        ({"published_at": TIME}, "age", None),
        ({"next_try": TIME, "updated_at": TIME, "due_at": TIME}, "age", None),
        ({"date_created": TIME, "sent_at": TIME}, "age", "date_created"),
        ({"erstellt": TIME, "sent_at": TIME}, "age", "ask: erstellt"),
        ({"erstellt": TIME, "versandt": TIME}, "age", "ask: erstellt versandt"),
        ({"OccurredOnUtc": TIME}, "age", "OccurredOnUtc"),
        ({"occurred_at": TIME, "created_at": TIME}, "age", "created_at"),
        ({"metadata": "jsonb", "doc": "jsonb"}, "payload", "doc"),
        ({"payload": "text", "metadata": "jsonb"}, "headers", "metadata"),
        ({"data": "text", "context": "json", "options": "json"}, "headers", None),
        ({"data": "text", "custom_headers": "json"}, "headers", "custom_headers"),
        ({"record_type": "text"}, "type", "record_type"),
        ({"destination_topic": "text"}, "topic", "destination_topic"),
        ({"reply_topic": "text", "dlq_topic": "text"}, "topic", None),
        ({"payload_type": "text"}, "type", "payload_type"),
        ({"payload": "jsonb", "body": "text"}, "payload", "ask: payload body"),
        ({"tenant_id": "uuid", "trace_id": "text"}, "key", "ask: tenant_id"),
        ({"partition_key": "text"}, "key", "partition_key"),
        ({"partition_key": "text", "key": "text"}, "partition_key", "partition_key"),
    ],
)
def test_each_event_field_is_matched_to_a_suitable_column(types, role, expected):
    roles = propose(
        {"id": "uuid"} | types, {}, lambda _, names: " ".join(["ask:", *names])
    )

    assert roles.get(role) == expected


def test_optional_columns_are_not_proposed_for_an_already_mapped_table():
    types = {"payload": "jsonb", "destination_topic": "text", "metadata": "jsonb"}
    types |= {"date_created": TIME, "erstellt": TIME}

    roles = propose(types, {}, lambda *_: "", with_optional=False)

    assert not {"topic", "headers", "age"} & roles.keys()


def test_retry_counter_is_never_offered_as_the_id_column():
    types = {"payload": "jsonb", "attempts": "integer", "retry_count": "bigint"}

    assert "id" not in propose(types, {}, lambda _, names: names[0])


def test_headers_are_never_offered_as_the_id():
    types = {"payload": "jsonb", "message_headers": "text", "metadata": "text"}

    assert "id" not in propose(types, {}, lambda _, names: names[0])


def test_inbox_is_not_taken_for_an_outbox():
    types = dict.fromkeys(["id", "aggregate_id", "event_type", "payload"], "text")

    assert looks_like_outbox("domain_events", types)
    assert not looks_like_outbox("inbox_events", types)
    assert not looks_like_outbox("outbox_lock", {"id": "integer"})
