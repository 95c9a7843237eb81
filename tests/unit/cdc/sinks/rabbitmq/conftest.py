"""Runs tests with the Python encoder, and with the C encoder if it is built."""

from typing import Any

import pytest

from cdc.sinks.rabbitmq import message
from tests.optional import require_c_extensions


@pytest.fixture(params=["compiled", "python"])
def either_way(request: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run a test with the compiled encoder, and without it."""
    if request.param == "python":
        monkeypatch.setattr(message, "encode_plain", None)
    else:
        require_c_extensions()
        assert vars(message)["encode_plain"] is not None
