"""Turns the kernel's notes into lines, with a short name for each statement."""

import logging
import re
from functools import cache

from tests.simulation.consumer.kernel import kernel
from tests.simulation.consumer.runtime import product_modules
from walferry.connections import Query

_FOR_PGPOOL = re.compile(r"WITH on_primary AS \([^)]*\) |on_primary AS \([^)]*\), ")
_VERB = re.compile("SELECT|INSERT|UPDATE|DELETE")


class LogToTrace(logging.Handler):
    def emit(self, record):
        kernel.note("logs:", record.getMessage())


def lines():
    return [
        f"{at:8.3f} {task:9} {' '.join(map(str, _shortened(words)))}"
        for at, task, words in kernel.trace
    ]


def _shortened(words):
    if not isinstance(query := words[0], Query):
        return words
    return _name_of(query.sql), f"{query.values!s:.90}", "->", f"{words[1]!r:.160}"


@cache
def _name_of(sql):
    """Return the product's constant for a statement, or else its beginning."""
    sql = _FOR_PGPOOL.sub("", " ".join(sql.split()))
    names = (name for name, pattern in _patterns() if pattern.fullmatch(sql))
    return next(names, sql[:50])


@cache
def _patterns():
    """Return the statements' templates, those with the most text of their own first."""
    templates = {
        " ".join(value.split()): name
        for module in product_modules()
        for name, value in vars(module).items()
        if name.isupper() and isinstance(value, str) and _VERB.search(value)
    }
    return [
        (
            templates[text],
            re.compile(".*".join(map(re.escape, re.split(r"{\w+}", text)))),
        )
        for text in sorted(templates, key=len, reverse=True)
    ]
