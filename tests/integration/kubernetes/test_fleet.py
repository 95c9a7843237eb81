"""Runs the chart's commands, with their rendered environment, as local processes."""

import asyncio
import contextlib
import itertools
import json
import tempfile
from pathlib import Path

import pytest

from tests.integration.kubernetes.pods import arguments, container, variables
from tests.relays.process import RelayProcess, cdc, one_leads
from tests.servers.helm import objects, of_relay, render
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.kafka]

KILLS = 3


class Release:
    """Three outboxes on two servers, one of them polled, that share a Kafka topic."""

    def __init__(self, sources, servers, prefix, root):
        self._root = root
        self._secrets = {name: {"dsn": one.dsn} for name, one in sources.items()}
        self._secrets["postgres"] = {"password": "trusted"}
        self._values = {
            "image": "walferry",
            "settings": {
                "CDC_KAFKA__BOOTSTRAP_SERVERS": servers,
                "CDC_KAFKA__STATE_TOPIC": f"{prefix}-positions",
                "CDC_OUTBOX__TOPIC": f"{prefix}.events",
                "CDC_STATUS_INTERVAL_S": 0.5,
            },
            "secretFiles": {
                "CDC_POSTGRES__PASSWORD_FILE": {"name": "postgres", "key": "password"}
            },
            "relays": [
                {
                    "name": name,
                    "settings": {"CDC_SOURCE": "polling" if name == "mail" else "slot"},
                    "secretSettings": {
                        "CDC_POSTGRES__DSN": {"name": name, "key": "dsn"}
                    },
                }
                for name in sources
            ],
        }
        self.rendered = objects(render(values=self._values))

    def variables(self, workload):
        # Each pod gets its own volumes: a shared file is empty while it is rewritten.
        root = Path(tempfile.mkdtemp(dir=self._root))
        found = variables(workload, self.rendered, self._secrets, root)
        # Each pod has its own address, but local processes would clash on the port.
        del found["CDC_HTTP__LISTEN"]
        return found

    async def run(self, job):
        code, out, err = await cdc(
            *arguments(job), settings=self.variables(job), deadline_s=120
        )
        assert code == 0, out + err
        return out

    async def init(self, relay):
        (job,) = of_relay(self.rendered, "Job", relay)
        await self.run(job)

    async def command(self, relay, *words):
        values = self._values | {"command": {"relay": relay, "args": words}}
        (job,) = objects(render("--show-only", "templates/command.yaml", values=values))
        return await self.run(job)


async def publishing_leader(pods):
    # Asked each time: a leader that has to reconnect may lose the lock to its standby.
    leader = await one_leads(*pods, deadline_s=90)
    return await leader.metric("walferry_events_published_total") and leader


async def probes_pass(deployment, pods):
    for pod, probe in itertools.product(pods, ["startup", "liveness", "readiness"]):
        path = container(deployment)[f"{probe}Probe"]["httpGet"]["path"]
        assert (await pod.get(path))[0] == 200
    return True


async def kill_leaders(release, name, source, stack):
    """Write events while the leader is killed and restarted; return their ids."""
    (deployment,) = of_relay(release.rendered, "Deployment", name)
    assert arguments(deployment) == ["run"]

    def start():
        return stack.enter_async_context(RelayProcess(release.variables(deployment)))

    async def write():
        for number in itertools.count():
            await source.insert_event(key=f"{name}-{number % 7}")
            await asyncio.sleep(0.01)
            if stop.is_set():
                return

    stop = asyncio.Event()
    pods = [await start() for _ in range(deployment["spec"]["replicas"])]
    await one_leads(*pods, deadline_s=90)
    writer = asyncio.create_task(write())
    stack.callback(writer.cancel)
    for _ in range(KILLS):
        leader = await eventually(lambda: publishing_leader(pods), 90)
        await leader.kill()
        pods.remove(leader)
        await one_leads(*pods, deadline_s=90)
        pods.append(await start())
    await one_leads(*pods, deadline_s=90)
    # An upgrade runs the init Job again while the relays are running.
    await release.init(name)
    stop.set()
    await writer
    await eventually(lambda: probes_pass(deployment, pods))
    return [str(row["id"]) for row in await source.fetch("SELECT id FROM outbox")]


async def test_three_relays_publish_each_event_once_through_kills(
    private_postgres, source_of, kafka, topic, topics, tmp_path
):
    first, second = private_postgres("18"), private_postgres("15")
    sources = {
        "orders": await source_of("18", server=first),
        "billing": await source_of("18", server=first),
        "mail": await source_of("15", server=second),
    }
    await topics.create(f"{topic}.events")
    release = Release(sources, kafka.bootstrap_servers, topic, tmp_path)
    await asyncio.gather(*map(release.init, sources))

    async with contextlib.AsyncExitStack() as stack:
        written = await asyncio.gather(
            *(kill_leaders(release, *relay, stack) for relay in sources.items())
        )
        expected = sorted(itertools.chain(*written))
        records = await topics.read(f"{topic}.events", len(expected), 60)
        assert sorted(dict(one.headers)["id"].decode() for one in records) == expected

        for name, ids in zip(sources, written, strict=True):

            async def is_clean(name=name, ids=ids):
                report = json.loads(await release.command(name, "audit", "--json"))
                counts = {kind: n for kind, n in report["counts"].items() if n}
                assert counts == {"verified": len(ids)}
                return True

            await eventually(is_clean, 60)
