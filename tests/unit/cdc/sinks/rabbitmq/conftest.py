"""Runs tests with the Python encoder, and with the C encoder if it is built."""

from __future__ import annotations

import os
from typing import Any

import pytest

from cdc.sinks.rabbitmq import message


@pytest.fixture(params=["compiled", "python"])
def either_way(request: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run a test with the compiled encoder, and without it."""
    if request.param == "python":
        monkeypatch.setattr(message, "encode_plain", None)
    elif vars(message)["encode_plain"] is None:
        assert os.environ.get("WALFERRY_PURE"), "there is a compiler: `make setup`"
        pytest.skip("WALFERRY_PURE leaves it out")
