"""Parses Kafka Connect configuration: JSON of the REST API, or Java properties."""

from __future__ import annotations

import json
from typing import Final

import javaproperties

from cdc.errors import SettingsError

EXPORT: Final = "export it: curl http://CONNECT:8083/connectors/NAME/config"


def parse_options(text: str, what: str) -> dict[str, str]:
    """Return the options of a file. Errors never quote it: it may hold passwords."""
    text = text.removeprefix("\ufeff")
    try:
        is_json = text.lstrip().startswith(("{", "["))
        found = json.loads(text) if is_json else javaproperties.loads(text)
    except json.JSONDecodeError as exc:
        raise SettingsError(
            f"the {what} file is not valid JSON: {exc}", hint=EXPORT
        ) from None
    except (ValueError, RecursionError):
        raise SettingsError(
            f"the {what} file has a malformed \\u escape or number, or is nested too"
            " deeply",
            hint="in a properties file, write a backslash as \\\\",
        ) from None
    if isinstance(found, dict) and isinstance(found.get("config"), dict):
        found = found["config"]
    if not isinstance(found, dict) or any(
        isinstance(value, dict | list) for value in found.values()
    ):
        raise SettingsError(
            f"the {what} file must hold the options of one {what}", hint=EXPORT
        )
    return {
        name: value.strip() if isinstance(value, str) else json.dumps(value)
        for name, value in found.items()
        if value is not None
    }


def items(text: str) -> list[str]:
    """Split a comma-separated option."""
    return [item.strip() for item in text.split(",") if item.strip()]
