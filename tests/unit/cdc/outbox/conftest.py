import pytest

from cdc.outbox import event_builder as row


@pytest.fixture(params=["as built", "python"])
def each_core(request, monkeypatch):
    """Run a test with the compiled core, and without it."""
    if request.param == "python":
        monkeypatch.setattr(row, "Plan", None)
