"""Servers that restrict commands, close idle connections, or have Celery's URLs."""

import pytest

from cdc.local import PortLease
from cdc.sinks.redis.connection import connect
from cdc.sinks.redis.settings import RedisSettings
from tests.servers.certificates import make_certificate
from tests.servers.redis import redis_server
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.redis]
slow = pytest.mark.slow


async def test_scripts_need_neither_info_nor_time(shop_on):
    """Redis Cloud forbids INFO in scripts, which no setting of Redis can imitate."""
    shop = await shop_on("redis", {"maxmemory": "1gb"})
    in_scripts = set()
    async with shop.client.monitor() as monitor, shop.process(CDC_REDIS__KEEP_S="9"):
        await shop.commit(3)
        while not {"XADD", "XTRIM", "SET"} <= in_scripts:
            seen = await monitor.next_command()
            if seen["client_type"] == "lua":
                in_scripts.add(seen["command"].split()[0])

    assert not {"INFO", "TIME"} & in_scripts


@pytest.mark.parametrize(
    ("flavor", "command"),
    [
        ("redis", "XINFO"),
        pytest.param("valkey", "HINCRBY", marks=slow),
        pytest.param("debian", "XTRIM", marks=slow),
        pytest.param("redis", "EVAL", marks=slow),
        pytest.param("redis", "INFO", marks=slow),
    ],
)
async def test_check_names_a_missing_command(shop_on, flavor, command):
    shop = await shop_on(flavor, {"rename-command": f'{command} ""'})

    said = await shop.output("check", code=3)

    assert command in said
    assert ("CDC_REDIS__TRIM=false" in said) == command.startswith("X")
    if command.startswith("X"):
        await shop.output("init", "--yes")
        await shop.output("check", CDC_REDIS__TRIM="false")
    assert await shop.client.keys() == []


@slow
async def test_idle_connection_outlives_the_servers_timeout():
    with redis_server("redis", {"timeout": "2"}) as server:
        settings = RedisSettings(url=server.url)
        async with connect(settings) as idle, connect(settings) as other:

            async def is_past_timeout():
                return (await other.server()).number("uptime_in_seconds") > began + 4

            began = (await other.server()).number("uptime_in_seconds")
            await eventually(is_past_timeout)
            assert await idle.ask("ECHO", "alive") == b"alive"


@slow
async def test_celerys_tls_urls_work(shop_on, tmp_path):
    ca_file = make_certificate(tmp_path).ca_file
    key = ca_file.with_suffix(".key")
    with PortLease() as lease:
        tls = {"tls-cert-file": ca_file, "tls-key-file": key, "tls-port": lease.port}
        shop = await shop_on("debian", tls | {"tls-ca-cert-file": ca_file})
    await shop.output("init", "--yes")

    async def check(query, code=0):
        url = f"rediss://127.0.0.1:{lease.port}/0?ssl_cert_reqs={query}"
        return await shop.output("check", code=code, CDC_REDIS__URL=url)

    client = f"&ssl_certfile={ca_file}&ssl_keyfile={key}"
    assert "not verified" in await check(f"CERT_NONE{client}")
    assert "not verified" not in await check(f"required&ssl_ca_certs={ca_file}{client}")
    assert "not trusted" in await check(f"required{client}", 3)
    assert "CDC_REDIS__CERTFILE" in await check("none", 3)
    assert "URL: ssl_ca_certs" in await check("required&ssl_ca_certs=/missing", 3)


async def test_events_arrive_through_a_unix_socket(shop_on, tmp_path_factory):
    path = tmp_path_factory.mktemp("s") / "redis.sock"
    shop = await shop_on("redis", {"unixsocket": path})
    await shop.commit(3)

    async with shop.process(CDC_REDIS__URL=f"redis+socket://{path}"):
        await shop.has_each_once()
