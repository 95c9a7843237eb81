"""A slot whose consumer is making its initial copy is inactive, but not abandoned."""

import pytest

from slots import catalog
from tests.waiting import eventually
from walferry_base.postgres import connect

pytestmark = pytest.mark.postgres


async def causes(slots, target, name):
    found = await slots.json(target, "why", name)
    return [cause["who"] for cause in found["causes"]]


@pytest.mark.parametrize("option", ["", "?application_name=move"])
async def test_any_role_sees_a_subscription_copy_its_table(stage, slots, option):
    await stage.admin.execute("CREATE ROLE plain LOGIN")
    await stage.admin.execute("CREATE DATABASE other")
    await stage.admin.execute("INSERT INTO public.t VALUES (1)")
    for name in ("orders", "abandoned"):
        await catalog.create_slot(stage.admin, name)
    subscriber, plain = await stage.session("other"), stage.as_role("plain")
    await subscriber.execute(
        """
        CREATE TABLE public.t (i int);
        CREATE FUNCTION public.wait() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NEW; END';
        CREATE TRIGGER wait BEFORE INSERT ON public.t
            FOR EACH ROW EXECUTE FUNCTION public.wait();
        ALTER TABLE public.t ENABLE ALWAYS TRIGGER wait;
        SELECT pg_advisory_lock(1)
        """
    )
    await subscriber.execute(
        f"CREATE SUBSCRIPTION orders CONNECTION '{stage.server.dsn()}{option}'"
        " PUBLICATION p WITH (create_slot = false)"
    )
    try:
        waiting = (
            "SELECT true FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
        )
        await eventually(lambda: stage.admin.row(waiting), 60)
        name = (await catalog.read(stage.admin)).slots[-1].name

        assert await causes(slots, plain, name) == ["initial_copy"]
        assert await causes(slots, plain, "abandoned") == ["inactive"]
        await slots(plain, "why", name, "--sample", "0")
        assert "slots drop" not in slots.out
    finally:
        await subscriber.execute("DROP SUBSCRIPTION orders")


async def test_consumer_with_an_exported_snapshot_raises_an_alarm_once_it_is_gone(
    stage,
):
    """That is how pglogical copies its tables."""
    async with stage.watch("moving", inactive="0.01s") as watched:
        async with await connect(stage.target, replication=True) as exporter:
            await catalog.create_slot_with_snapshot(
                exporter, stage.admin, "moving", plugin="pgoutput", timeout_s=30
            )
            assert [await watched.up() for _ in range(20)] == [{}] * 20
        assert [*await eventually(watched.up)] == ["inactive"]
