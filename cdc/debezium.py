"""Deprecated aliases; the definitions are in :mod:`cdc.setup.debezium`."""

from cdc.setup.debezium import (
    ConverterUnknown,
    Translation,
    Unsupported,
    read_catalog,
    translate,
)

__all__ = [
    "ConverterUnknown",
    "Translation",
    "Unsupported",
    "read_catalog",
    "translate",
]
