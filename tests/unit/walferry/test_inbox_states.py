"""A message's own headers cannot be mistaken for the notes that are stored with it."""

import json

from hypothesis import given
from hypothesis import strategies as st

from walferry.inbox.states import (
    Origin,
    dump_headers,
    load_headers,
    load_queues,
    queue_marks,
)

OURS = ["walferry.stored_at", "walferry.awaits_redelivery", "walferry.escaped.x"]
IMITATIONS = [b"true", b"17", b"[", b"[1, 2, 3, 4]", b'{"queue": "refunds"}', None]
HEADERS = st.lists(
    st.tuples(
        st.sampled_from([*OURS, '["walferry.stored_at']) | st.text(),
        st.sampled_from(IMITATIONS) | st.binary(),
    )
).map(tuple)
ORIGIN = Origin(1, 2, "orders")


@given(HEADERS, st.sampled_from([None, "", "payments"]), st.booleans())
def test_headers_and_origin_come_back_whole(headers, queue, awaits):
    stored = dump_headers(headers, ORIGIN, 5, queue=queue, awaits_redelivery=awaits)

    assert load_headers(stored) == (headers, ORIGIN)
    assert load_queues(stored) == ([queue] if queue else [])
    other, any_queue = queue_marks("refunds")
    assert (other in stored, any_queue in stored) == (False, queue is not None)
    assert (queue_marks("payments")[0] in stored) == (queue == "payments")


def test_imitation_that_an_earlier_release_has_stored_is_only_a_header():
    name = "walferry.stored_at"
    stored = json.dumps([[name, "["], [name, "5"], [name, json.dumps(ORIGIN)]])

    assert load_headers(stored) == (((name, b"["),), ORIGIN)
