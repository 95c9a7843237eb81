"""Steps that the tests of status, audit and trace share."""

import inspect
import json
import shlex

from tests.waiting import eventually

FINDINGS, UNHEALTHY, NOT_FOUND = 7, 8, 9


async def ask(shop, *arguments, code=0, **settings):
    """Run a command with --json, and return its parsed output."""
    ended, out, err = await shop.cdc(*arguments, "--json", **settings)
    assert ended == code, out + err
    return json.loads(out)


async def status_when(shop, condition, code=0, **settings):
    async def matching():
        status = await ask(shop, "status", code=code, **settings)
        assert condition(status), status
        return status

    return await eventually(matching)


async def run_as_printed(shop, command, **settings):
    code, _, err = await shop.cdc(*shlex.split(command)[1:], **settings)
    assert code == 0, err


async def insert(source, count, keys=1, kind="order"):
    rows = await source.fetch(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, payload, headers)"
        " SELECT %s, 'k' || n %% %s::int, 'Placed',"
        " jsonb_build_object('n', n, 'ü', 1.50),"
        """ '{"tenant": "a"}' FROM generate_series(1, %s::int) n RETURNING id::text""",
        *(kind, keys, count),
    )
    return [row["id"] for row in rows]


async def passed(source, position):
    """Wait until the stored horizon is above every transaction so far."""
    xid = int(await source.value("SELECT pg_current_xact_id()::text"))

    async def is_passed():
        await source.fetch("SELECT pg_logical_emit_message(true, 'tick', '')")
        stored = position()
        return (
            (await stored if inspect.isawaitable(stored) else stored).coverage.horizon
            or 0
        ) > xid

    await eventually(is_passed)


async def deliver(shop, **settings):
    """Run a relay until its horizon has passed every row."""
    async with shop.process(CDC_STATUS_INTERVAL_S="0.2", **settings) as relay:
        await relay.streaming()
        await passed(shop.source, shop.position)
        assert await relay.stop() == 0


def rewrite(shop, events):
    shop.path.write_text("".join(f"{json.dumps(one)}\n" for one in events))


def counted(report):
    return {verdict: count for verdict, count in report["counts"].items() if count}


def listed(findings):
    return {(one["kind"], one["id"]) for one in findings}
