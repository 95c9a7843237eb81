"""The Redis and Valkey servers that the tests run."""

from cdc.local import LocalRedis
from cdc.local.redis import NEWEST_REDIS
from tests.servers.conda_forge import programs

_RELEASES = {"redis": NEWEST_REDIS, "valkey": "9.1.0"}
FLAVORS = ("debian", *_RELEASES)
"""Debian 12's Redis 7.0 has no WAITAOF; the other two come from conda-forge."""


def redis_server(flavor="redis", settings=None):
    """Return a server that is not started yet."""
    if flavor == "debian":
        return LocalRedis(settings)
    name = f"{flavor}-server"
    return LocalRedis(settings, programs(name, _RELEASES[flavor]) / name)
