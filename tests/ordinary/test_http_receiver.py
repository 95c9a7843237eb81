"""A busy or half-deployed receiver costs no event, and needs no command."""

import contextlib
import random
import time

import psycopg
import pytest
from aiohttp import web

from tests.ordinary.consumers import HttpConsumer
from tests.ordinary.database import wait
from tests.servers.web_servers import nginx

pytestmark = [pytest.mark.postgres, pytest.mark.slow, pytest.mark.timeout(600)]

SETTINGS = {"CDC_ON_REFUSED": "skip", "CDC_ON_SLOT_LOSS": "resnapshot"}
DEPLOY_S = 8


class Replicas(HttpConsumer):
    """During a deploy, ever fewer requests reach a replica that cannot handle them."""

    def __init__(self, topic):
        super().__init__(topic)
        self.recovered = self.declined = 0
        self.deploys_during_recovery = False
        self._deployed_at = 0
        self._chance = random.Random(0)  # noqa: S311

    def deploy(self):
        self._deployed_at, self.declined = time.monotonic() + DEPLOY_S, 0

    async def is_deployed(self):
        return time.monotonic() > self._deployed_at

    async def _respond(self, seen):
        if "walferry-replay" in seen.headers:
            if self.deploys_during_recovery and not self.recovered:
                self.deploy()
            self.recovered += 1
        if self._chance.random() < (self._deployed_at - time.monotonic()) / DEPLOY_S:
            self.declined += 1
            return web.Response(status=self._chance.choice([400, 422, 422, 502]))
        return await super()._respond(seen)


async def batch_job(shop):
    async with shop.application.transaction() as job:
        await job.execute("LOCK orders IN EXCLUSIVE MODE")
        for number in range(120):
            await shop.application.change_order(job, number % 12)


async def lose_slot_with_a_backlog(shop):
    """The slot disappears during a restart of the relays, which then recover."""

    async def is_dropped():
        with contextlib.suppress(psycopg.errors.ObjectInUse):
            return await shop.database.sql(
                "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots"
            )

    async def is_recovering():
        return shop.consumer.recovered

    leader = await shop.leader()
    for relay in sorted(shop.relays.values(), key=lambda relay: relay is leader):
        assert await relay.stop() == 0
    await wait(is_dropped, "the slot is dropped")
    await batch_job(shop)
    await shop.start_relays()
    await wait(is_recovering, "the recovery sends its first row")


@pytest.mark.parametrize("status", [503, 429])
async def test_rate_limiter(open_shop, topic, tmp_path, status):
    """The application writes about 18 events per second."""

    class Limited(Replicas):
        async def open(self):
            await super().open()
            upstream = {"/": self.settings["CDC_HTTP_SINK__URL"]}
            self.settings["CDC_HTTP_SINK__URL"] = await self.enter_async_context(
                nginx(tmp_path, upstream, per_s=50, status=status)
            )

    def refusals():
        return (tmp_path / "limited.log").read_text().count("limiting requests")

    shop = await open_shop(Limited(topic), CDC_HTTP_SINK__MAX_ATTEMPTS="1", **SETTINGS)

    # The relay soon stays below the limit, so one backlog may meet few refusals.
    for backlog in (batch_job, lose_slot_with_a_backlog):
        before = refusals()
        for _ in range(5):
            async with shop.routine():
                await backlog(shop)
            if refusals() > before + 20:
                break
        assert refusals() > before + 20


async def test_rolling_deploy(open_shop, topic):
    replicas = Replicas(topic)
    shop = await open_shop(replicas, **SETTINGS)

    async with shop.routine():
        replicas.deploy()
        await wait(replicas.is_deployed, "the deploy has finished")
    assert replicas.declined > 10
    async with shop.routine():
        replicas.deploys_during_recovery = True
        await lose_slot_with_a_backlog(shop)
    assert replicas.declined > 10
