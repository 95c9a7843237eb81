"""``--type`` is a minimum: the audit also judges the types that a consumer applies."""

import re

import pytest

from tests.integration.audit.billing import REQUIREMENT, Consumer, write
from tests.integration.audit.stage import FINDINGS, counted, deliver, run_as_printed

pytestmark = pytest.mark.postgres

NAMED = "--type", "Placed"


@pytest.fixture
async def billing(shop):
    """A consumer that applies Placed, and has always ignored Viewed."""
    consumer = await Consumer(shop).begin()
    await handle(consumer, "6 days", kind="Placed")
    await write(shop.source, age="2 days", kind="Viewed")
    return consumer


async def handle(consumer, age, *, kind="Refunded", ago=None, **options):
    """Write an event, which the consumer has applied ``ago``, or else at once."""
    ids = await write(consumer.shop.source, age=age, kind=kind, **options)
    await consumer.apply(*ids, ago=ago or age)


async def test_rollback_is_reported_while_it_lasts_and_replayed_afterwards(
    shop, billing
):
    await write(shop.source, age="5 days", kind="Refunded")  # before its handler
    await handle(billing, "4 days")
    lost = await write(shop.source, 2, age="3 days", kind="Refunded")
    await deliver(shop)

    during = await billing.audit(*NAMED, code=REQUIREMENT)
    (warning,) = during["warnings"]
    start, end = re.findall(r"\d{4}-\S+Z", warning)
    advised = "--type", "Refunded", "--since", start
    named = await billing.audit(*advised, code=FINDINGS)
    await billing.audit(*NAMED, "--since", end)
    await handle(billing, "1 day")
    after = await billing.audit(*NAMED, code=FINDINGS)
    await run_as_printed(shop, f"{after['replay'][0]} --yes")
    await billing.apply(*lost)
    repaired = await billing.audit(*NAMED)

    assert (during["result"], during["replay"]) == ("incomplete", [])
    assert "2 of Refunded" in warning
    for report in named, after:
        assert sorted(report["ids"]["not_recorded"]) == sorted(lost)
    replayed = [one for one in shop.events() if "cdc.replay" in dict(one["headers"])]
    assert sorted(one["id"] for one in replayed) == sorted(lost)
    assert (repaired["result"], counted(repaired)) == ("clean", {"applied": 5})


async def test_history_and_retirement_make_no_findings(shop, billing):
    source = shop.source
    # A new handler, which a replay has given one of the old events.
    await handle(billing, "5 days", ago="1 hour")
    await write(source, age="4 days", kind="Refunded")
    await handle(billing, "3 days")
    await handle(billing, "1 day")
    await write(source, age="2 days", kind="Refunded", aggregate="unread")
    # Retired in a rolling update, and while the consumer was a day behind.
    await handle(billing, "5 days", kind="Noted")
    await write(source, age="3 days 10 minutes", kind="Noted")
    await handle(billing, "3 days", kind="Noted", ago="2 days")
    await write(source, age="60 hours", kind="Noted")
    await deliver(shop)

    report = await billing.audit(*NAMED, code=REQUIREMENT)

    assert counted(report) == {"applied": 6}
    (warning,) = report["warnings"]
    assert ("2 of Noted" in warning, "Refunded" in warning) == (True, False)


async def test_unnamed_type_gets_every_verdict_but_only_within_the_topics(
    shop, billing
):
    for aggregate in "order", "payment":
        await handle(billing, "4 days", aggregate=aggregate)
        await write(shop.source, age="3 days", kind="Refunded", aggregate=aggregate)
        await handle(billing, "1 day", aggregate=aggregate)
    billing.park(*await write(shop.source, kind="Refunded"))
    await deliver(shop)
    await write(shop.source, kind="Refunded")
    options = *NAMED, "--topic", "outbox.event.order"

    report = await billing.audit(*options, code=FINDINGS)
    misspelt = await shop.cdc(*billing.command, "--type=Refunded", "--type=Plcaed")
    await billing.operate("pause", "--for", "1h")
    paused = await billing.audit(*options)

    others = {"applied": 3, "stored": 1, "undelivered": 1}
    assert counted(report) == others | {"not_recorded": 1}
    assert counted(paused) == others | {"paused": 1}
    (warning,) = report["warnings"]
    assert "outbox.event.payment" in warning
    assert "--type Plcaed" in misspelt[1]
