"""A real Kafka Connect worker with Debezium, driven through its REST API."""

import subprocess

import httpx
import pytest
from psycopg.conninfo import conninfo_to_dict

from bench.debezium import _installation
from cdc.local import PortLease
from tests.waiting import eventually

JSON = "org.apache.kafka.connect.json.JsonConverter"


class Worker:
    """A Connect worker with Kafka's default converters: JSON with schemas."""

    def __init__(self, properties, port):
        self.properties = properties
        self.url = f"http://127.0.0.1:{port}"

    async def request(self, method, path, body=None):
        """Send a request until it succeeds, and return the response."""

        async def send():
            async with httpx.AsyncClient(timeout=60, trust_env=False) as client:
                try:
                    response = await client.request(method, self.url + path, json=body)
                except httpx.ConnectError as exc:
                    raise AssertionError("the worker is not listening") from exc
            assert response.is_success, response.text
            return response

        return await eventually(send, 120, what=f"{method} {path}")

    async def start(self, source, options):
        """Start an outbox connector named after its slot; return its configuration."""
        database = conninfo_to_dict(source.dsn)
        config = {
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "database.hostname": database["host"],
            **{f"database.{one}": database[one] for one in ("port", "user", "dbname")},
            "topic.prefix": source.slot,
            "plugin.name": "pgoutput",
            "slot.name": source.slot,
            "table.include.list": "public.outbox",
            "transforms": "outbox",
            "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
            **options,
        }
        await self.request("PUT", f"/connectors/{source.slot}/config", config)

        async def is_streaming():
            return await source.fetch(
                "SELECT 1 FROM pg_replication_slots JOIN pg_stat_replication"
                " ON pid = active_pid WHERE slot_name = %s AND state = 'streaming'",
                source.slot,
            )

        await eventually(is_streaming, 120, what="Debezium streams")
        return config


@pytest.fixture(scope="session")
def running_worker(kafka, tmp_path_factory):
    folder = tmp_path_factory.mktemp("connect")
    jars, plugin = _installation()
    (folder / "plugins").mkdir()
    (folder / "plugins" / "debezium").symlink_to(plugin)
    lease, properties = PortLease(), folder / "worker.properties"
    properties.write_text(f"""
        bootstrap.servers={kafka.bootstrap_servers}
        key.converter={JSON}
        value.converter={JSON}
        offset.storage.file.filename={folder}/offsets
        offset.flush.interval.ms=1000
        plugin.path={folder}/plugins
        plugin.discovery=service_load
        listeners=http://127.0.0.1:{lease.port}
    """)
    command = jars.command(
        ["-Xmx512M", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"],
        "org.apache.kafka.connect.cli.ConnectStandalone",
    )
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen([*command, properties], stdout=log, stderr=log) as process,
    ):
        try:
            yield Worker(properties, lease.port)
        finally:
            process.kill()
            lease.release()


@pytest.fixture
async def worker(running_worker, source_of, topics):
    """The worker; a test's connectors are deleted before its database and topics."""
    del source_of, topics
    yield running_worker
    for name in (await running_worker.request("GET", "/connectors")).json():
        await running_worker.request("DELETE", f"/connectors/{name}")
