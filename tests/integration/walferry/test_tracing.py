"""An inbox handler runs in the OpenTelemetry trace of the event's producer."""

import os
import subprocess
import sys

import pytest
from opentelemetry import baggage, context, propagate, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from tests.services.transactions import opened, result
from walferry import Inbox, Message, emit
from walferry.testing import assert_emitted

pytestmark = pytest.mark.postgres


@pytest.fixture
def spans(monkeypatch):
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    return exporter.get_finished_spans


@pytest.fixture
async def message(database, spans):
    """An event that was emitted in a span, with baggage."""
    token = context.attach(baggage.set_baggage("tenant", "ada"))
    async with opened("psycopg", database.dsn) as connection:
        with trace.get_tracer("shop").start_as_current_span("place"):
            emit(connection, "order", 1, "OrderPlaced", {})
        event = assert_emitted(connection, "OrderPlaced")
    context.detach(token)
    assert len(spans()) == 1
    headers = {"id": event.id, **event.headers}.items()
    return Message(topic="orders", headers=tuple((k, v.encode()) for k, v in headers))


@pytest.mark.parametrize("library", ["psycopg", "asyncpg"])
async def test_each_attempt_is_a_child_of_the_producers_span(
    database, spans, message, library
):
    inbox, seen = Inbox("billing", attempts=1), []

    def handle(*_arguments):
        seen.append((trace.get_current_span().context, baggage.get_baggage("tenant")))
        if len(seen) == 1:
            raise ZeroDivisionError

    async def handle_async(*_arguments):
        handle()

    handler = handle if library == "psycopg" else handle_async
    async with opened(library, database.dsn, begin=False) as connection:
        assert await result(inbox.process(connection, message, handler)) == "parked"
        assert await result(inbox.retry_parked(connection, handler)) == 1

    producer, *attempts = spans()
    assert seen == [(attempt.context, "ada") for attempt in attempts]
    assert [one.parent.span_id for one in attempts] == [producer.context.span_id] * 2
    assert [attempt.status.is_ok for attempt in attempts] == [False, True]
    assert not trace.get_current_span().get_span_context().is_valid


@pytest.mark.parametrize("is_continued", [False, True])
async def test_consumers_own_span_is_linked_or_becomes_the_parent(
    database, spans, message, is_continued
):
    [producer] = spans()
    parent = trace.set_span_in_context(trace.NonRecordingSpan(producer.context))
    async with opened("psycopg", database.dsn, begin=False) as connection:
        with trace.get_tracer("client").start_as_current_span(
            "receive", parent if is_continued else None
        ):
            Inbox("billing").process(connection, message, lambda *_: None)

    _, handled, own = spans()
    assert handled.parent.span_id == (own if is_continued else producer).context.span_id
    assert [link.context for link in handled.links] == [own.context] * (
        not is_continued
    )


async def test_malformed_trace_header_is_ignored(database, spans):
    message = Message(
        headers=(("id", b"a"), ("traceparent", b"\xff"), ("baggage", None))
    )
    async with opened("psycopg", database.dsn, begin=False) as connection:
        assert Inbox("a").process(connection, message, lambda *_: None) == "applied"
    assert [span.parent for span in spans()] == [None]


@pytest.mark.parametrize(("propagator", "found"), [("tracecontext", 8), ("missing", 0)])
def test_opentelemetry_is_used_once_the_service_has_imported_it(propagator, found):
    """Several threads send the first event at once."""
    script = """
import sys
from concurrent.futures import ThreadPoolExecutor
from walferry.tracing import consumer_span, trace_headers

with consumer_span("process", [], {}):
    assert trace_headers() == {} and "opentelemetry" not in sys.modules
from opentelemetry.sdk.trace import TracerProvider

@TracerProvider().get_tracer("shop").start_as_current_span("place")
def is_traced(_):
    return "traceparent" in trace_headers()

print(sum(ThreadPoolExecutor(8).map(is_traced, range(8))))
"""
    printed = subprocess.check_output(
        [sys.executable, "-c", script],
        env=os.environ | {"OTEL_PROPAGATORS": propagator},
        timeout=60,
    )
    assert int(printed) == found


async def test_propagator_may_ask_for_a_header_in_upper_case(
    database, spans, message, monkeypatch
):
    class Capitalized(TraceContextTextMapPropagator):
        _TRACEPARENT_HEADER_NAME = "TraceParent"

    monkeypatch.setattr(propagate, "get_global_textmap", Capitalized)
    async with opened("psycopg", database.dsn, begin=False) as connection:
        Inbox("billing").process(connection, message, lambda *_: None)

    producer, attempt = spans()
    assert attempt.parent.span_id == producer.context.span_id


@pytest.mark.parametrize("has_trace", [False, True])
async def test_service_without_a_provider_still_passes_a_trace_on(database, has_trace):
    parent = f"00-{'1' * 32}-{'2' * 16}-01"
    headers = [("id", b"a"), *[("traceparent", parent.encode())] * has_trace]
    seen = {}

    async with opened("psycopg", database.dsn, begin=False) as connection:
        event = Message(headers=tuple(headers))
        Inbox("billing").process(connection, event, lambda *_: propagate.inject(seen))

    assert seen == ({"traceparent": parent} if has_trace else {})
