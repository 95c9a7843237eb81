"""The status page in a browser, while events flow and while the broker is down.

With ``WALFERRY_TEST_PICTURE=1`` the test publishes for five minutes and writes the
documentation's screenshot.
"""

import asyncio
import math
import os
import time
from pathlib import Path
from typing import Any
lazy from collections.abc import Awaitable, Callable

import pytest

from tests.relays.process import RelayProcess, environment
from tests.waiting import eventually
lazy from tests.servers.chromium import Browser
lazy from tests.servers.postgres import Source
lazy from tests.servers.proxy import Proxy

PICTURE = Path(__file__).parents[3] / "docs/status-page.png"
IS_FOR_PICTURE = os.environ.get("WALFERRY_TEST_PICTURE") == "1"
INSERT = """
INSERT INTO outbox (aggregatetype, aggregateid, type, payload)
SELECT CASE WHEN mod(n, 10) = 0 THEN 'invoice' ELSE 'order' END, n, 'created', '{}'
FROM generate_series(1, %s) AS n
"""


async def publish(outbox: Source, *, for_s: float) -> None:
    """Insert a few thousand events a second, at a varying rate."""
    end = time.monotonic() + for_s
    while (left_s := end - time.monotonic()) > 0:
        await outbox.execute(INSERT, 30 + round(15 * math.sin(left_s / 20)))
        await asyncio.sleep(0.03)


@pytest.mark.timeout(600)
async def test_page_shows_throughput_and_then_the_outage(
    source_of: Callable[..., Awaitable[Source]],
    kafka_proxy: Proxy,
    topic: str,
    browser: Browser,
) -> None:
    outbox = await source_of("18", "pgoutput")
    names: dict[str, str] = {}
    if IS_FOR_PICTURE:
        outbox.slot, topic = "walferry", "outbox.event"
        names["CDC_NAME"] = "shop.walferry"
    await outbox.create_outbox()
    settings = environment(
        outbox,
        CDC_KAFKA__BOOTSTRAP_SERVERS=kafka_proxy.address,
        CDC_KAFKA__CREATE_TOPICS="true",
        CDC_OUTBOX__TOPIC=f"{topic}.{{aggregatetype}}",
        CDC_ALARMS__DISK="10GB",
        CDC_ALARMS__NO_WAL_LIMIT="off",
        **names,
    )
    async with RelayProcess(settings) as relay:
        await relay.streaming()
        await browser.look(width=1000)
        await browser.open(f"http://127.0.0.1:{relay.port}/")
        await publish(outbox, for_s=300 if IS_FOR_PICTURE else 1)

        async def shown(texts: tuple[str, ...], where: str) -> str:
            text = await browser.text(where)
            assert [one for one in texts if one not in text] == []
            return text

        def shows(*texts: str, where: str = "main") -> Awaitable[Any]:
            what = f"the page shows {texts}"
            return eventually(lambda: shown(texts, where), what=what)

        flows = "Events are published as they are committed"
        await shows(flows, f"{topic}.invoice", f"Slot {outbox.slot}", "0% used")
        await shows("Events per second", "highest ", where=".figure")
        if IS_FOR_PICTURE:
            PICTURE.write_bytes(await browser.picture())

        await kafka_proxy.cut()
        await outbox.insert_event()

        silence = f"Kafka at {kafka_proxy.address} has acknowledged nothing for"
        await shows(f"Delivery is delayed:\n{silence}", "What to do", "cdc check")
        await kafka_proxy.restore()
        await shows(flows)
        assert browser.problems == []
