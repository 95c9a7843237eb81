"""The status page in a browser: untrusted text, copyable commands, a stopped server."""

import json
from contextlib import AsyncExitStack

from prometheus_client import CollectorRegistry

from slots.page import Advice, Figure, Page, Section, Table, curve
from tests.waiting import eventually
from walferry_base.endpoint import Endpoint
from walferry_base.errors import runbook
lazy from tests.servers.chromium import Browser

EVIL = "<img src=x onerror=\"document.title='run'\">"
PAGE = Page(
    name=EVIL,
    level="critical",
    sentence=EVIL,
    reason=EVIL,
    advice=[
        Advice(
            level="critical",
            text=EVIL,
            facts={EVIL: EVIL},
            remedies=[f"Run `slots why a`, {EVIL}"],
            runbook=EVIL,
        )
    ],
    sections=[
        Section(
            title=EVIL,
            note=EVIL,
            level="warning",
            figures=[
                Figure(
                    label=EVIL,
                    value=EVIL,
                    note=EVIL,
                    curve=curve([(9.0, 3.0), (7.0, None), (5.0, 1.0)], str),
                    share=0.5,
                )
            ],
        )
    ],
    tables=[Table(title=EVIL, note=EVIL, columns=[EVIL, EVIL], rows=[[EVIL, EVIL]])],
)


async def test_advice_links_to_its_section_of_the_runbook(browser: Browser) -> None:
    advice = Advice(level="critical", remedies=[], runbook=runbook("walferryslotlost"))
    page = Page(name="a", level="critical", sentence="a", advice=[advice], sections=[])
    async with Endpoint(
        "127.0.0.1:0",
        registry=CollectorRegistry(),
        ready=lambda: (True, ""),
        status=dict,
        page=lambda: page,
    ) as endpoint:
        host, port = endpoint.address
        await browser.open(f"http://{host}:{port}/")
        await eventually(lambda: browser.text("h1"), what="the page")

        await browser.open(
            await browser.run("document.querySelector('.advice a').href")
        )

        heading = await eventually(lambda: browser.text("section:has(:target) h2"))
        assert heading == "The slot or the server has changed"
        assert browser.problems == []


async def test_text_is_escaped_and_commands_can_be_copied(browser: Browser) -> None:
    """Topic names and server messages are untrusted input."""
    shown = [PAGE]
    async with AsyncExitStack() as stack:
        endpoint = Endpoint(
            "127.0.0.1:0",
            registry=CollectorRegistry(),
            ready=lambda: (True, ""),
            status=dict,
            page=lambda: shown[0],
        )
        host, port = (await stack.enter_async_context(endpoint)).address
        await browser.open(f"http://{host}:{port}/")
        await eventually(lambda: browser.text("h1"), what="the page")

        everywhere = json.dumps(PAGE, default=vars).count("<img")
        assert (await browser.text()).count(EVIL) == everywhere
        assert await browser.run("document.images.length") == 0

        await browser.run("document.querySelector('.command button').click()")
        assert await browser.run("getSelection().toString()") == "slots why a"
        shown[0] = Page(name="a", level="ok", sentence="Well", advice=[], sections=[])
        await eventually(
            lambda: browser.run("document.title === '✓ a: Well'"), what="the next look"
        )
        assert browser.problems == []

    # Pretend that the server has been silent for a minute.
    await browser.run("answeredAt = new Date(Date.now() - 60_000)")

    async def says_so() -> bool:
        return (await browser.text("h1")).startswith(
            "No response:\nthe last response was at "
        )

    await eventually(says_so, what="the page says that nobody answers")
