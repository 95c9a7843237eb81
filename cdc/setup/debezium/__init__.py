"""Translates the configuration of a Debezium outbox connector into settings.

Start at ``translation``.
"""

from cdc.setup.debezium.catalog import read_catalog
from cdc.setup.debezium.converters import ConverterUnknown
from cdc.setup.debezium.report import Translation, Unsupported
from cdc.setup.debezium.translation import translate

__all__ = [
    "ConverterUnknown",
    "Translation",
    "Unsupported",
    "read_catalog",
    "translate",
]
