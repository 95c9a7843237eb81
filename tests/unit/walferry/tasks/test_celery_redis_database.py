"""A task's row names the Redis database that its workers read."""

from types import SimpleNamespace

import pytest
from kombu import Connection

from walferry.tasks.celery_redis import redis_route


@pytest.mark.parametrize(
    ("url", "database"),
    [
        ("redis://cache/2", 2),
        ("rediss://cache/2?ssl_cert_reqs=required", 2),
        ("redis+socket:///run/redis.sock", 0),
        ("redis+socket:///run/redis.sock?virtual_host=3", 3),
    ],
)
def test_database_comes_from_the_broker_url(url, database):
    message = SimpleNamespace(is_mandatory=True, exchange="")

    assert redis_route(Connection(url), "mail", message, []) == {"database": database}
