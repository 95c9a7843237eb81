"""Refuses a release of a framework that lacks something we call.

The library declares no dependencies, so no installer checks this. Some of the calls are
made only during a failover, which is too late to learn that they do not exist.

An import proves nothing, because a service may import a library for its own purposes.
So check a release only where walferry is about to use it.
"""

import re
import sys
from typing import Final

from walferry.errors import UsageError

_OLDEST: Final = frozendict(
    alembic="1.18",  # hook priorities
    django="6.1",  # django.tasks, and the private names that we use
    psycopg_pool="3.3",  # drain()
    redis="7.0",  # disconnecting only the idle connections of a blocking pool
)


def is_too_old(name: str) -> bool:
    """Return whether the application has imported too old a release of this."""
    module = sys.modules.get(name)
    return module is not None and _numbers(module.__version__) < _numbers(_OLDEST[name])


def require_release(name: str) -> None:
    """Raise UsageError if the application has imported too old a release of this."""
    if is_too_old(name):
        found, oldest = sys.modules[name].__version__, _OLDEST[name]
        raise UsageError(
            f"walferry needs {name} {oldest} or later, but {found} is installed:"
            f" pip install '{name}>={oldest}'"
        )


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]
