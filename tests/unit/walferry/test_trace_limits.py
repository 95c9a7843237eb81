"""A caller's baggage or tracestate never makes an event's headers large."""

import pytest
from opentelemetry import baggage, context, propagate
from opentelemetry.propagators.composite import CompositePropagator
from opentelemetry.propagators.textmap import TextMapPropagator

from walferry.tracing import trace_headers

PARENT = {"traceparent": "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"}
SMALL_STATE, SMALL_BAGGAGE = {"tracestate": "a=b"}, {"baggage": "plan=gold"}
LARGE_STATE = {"tracestate": ",".join(f"v{n}={'x' * 250}" for n in range(32))}
LARGE_BAGGAGE = {"baggage": f"note={'x' * 2700}"}


class HeaderPerItem(TextMapPropagator):
    """Writes baggage as Jaeger does."""

    fields = frozenset()

    def extract(self, _carrier, context=None, **_options):
        return context

    def inject(self, carrier, context=None, **_options):
        for name, value in baggage.get_all(context).items():
            carrier[f"uberctx-{name}"] = value


def headers_within(request):
    token = context.attach(propagate.extract(request))
    try:
        return trace_headers()
    finally:
        context.detach(token)


@pytest.mark.parametrize(
    ("sent", "kept"),
    [
        (SMALL_STATE | SMALL_BAGGAGE, SMALL_STATE | SMALL_BAGGAGE),
        (SMALL_STATE | LARGE_BAGGAGE, SMALL_STATE),
        (LARGE_STATE | LARGE_BAGGAGE, {}),
    ],
)
def test_trace_is_kept_without_its_bulk(sent, kept):
    assert headers_within(PARENT | sent) == PARENT | kept


@pytest.mark.parametrize("names", [["k" * 300], [f"k{n}" for n in range(20)]], ids=len)
def test_baggage_with_a_long_name_or_many_headers_is_left_out(names):
    before = propagate.get_global_textmap()
    propagate.set_global_textmap(CompositePropagator([before, HeaderPerItem()]))
    try:
        sent = {"baggage": ",".join(f"{name}=1" for name in names)}
        assert headers_within(PARENT | sent) == PARENT
    finally:
        propagate.set_global_textmap(before)
