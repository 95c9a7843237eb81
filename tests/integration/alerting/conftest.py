"""Every test here runs with Apprise redirected to the loopback stand-ins."""

import pytest

from tests.integration.slots.webhook_receiver import WebhookReceiver
from tests.servers.alert_services import TOKEN, AlertServices


@pytest.fixture(autouse=True)
def services(tmp_path, monkeypatch):
    with AlertServices() as running:
        monkeypatch.setenv("RUNTIME_DIRECTORY", str(tmp_path))
        running.environment["TMPDIR"] = str(tmp_path)
        yield running


@pytest.fixture
def chat():
    with WebhookReceiver(TOKEN).serving() as running:
        yield running
