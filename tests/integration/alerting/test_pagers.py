"""An all-clear resolves its own incident at each pager, or none."""

from dataclasses import replace

import pytest
from pydantic import SecretStr

from slots.notify.notifier import Notifier
from slots.notify.trial import send_test_alarm
from slots.state import Level
from tests.servers.alert_services import PAGERDUTY
from tests.servers.alert_services.pagers import BY_ALIAS, MANUAL, SHARED
from tests.unit.slots.notify.notices import notice
from tests.unit.slots.readings import at
from tests.waiting import eventually

BILLING, SEARCH = notice("billing"), notice("search")
WARNING = notice("mail", level=Level.WARNING)


def each(pagers):
    return pytest.mark.parametrize("pager", pagers, ids=lambda pager: pager.host)


async def tell(notifier, *notices, judged=()):
    notifier.show(notices, judged)
    await notifier.flush(30)


@each(SHARED)
async def test_all_clear_resolves_only_its_own_incident(services, pager):
    async with Notifier(SecretStr(pager.url), "relay") as notifier:
        await tell(notifier, BILLING, SEARCH, WARNING)
        await tell(notifier, replace(BILLING, detail="another cause"), SEARCH)
        assert len(services.incidents) == 2
        await tell(notifier, SEARCH)

    (text,) = services.incidents.values()
    assert "search" in text


@each(SHARED[:1])
async def test_another_host_resolves_a_shared_incident(
    services, pager, monkeypatch, tmp_path
):
    async with Notifier(SecretStr(pager.url), "relay") as notifier:
        await tell(notifier, BILLING, SEARCH)
    monkeypatch.setenv("RUNTIME_DIRECTORY", str(tmp_path / "missing"))

    async with Notifier(SecretStr(pager.url), "relay", page_after_s=0) as notifier:
        await tell(notifier, judged=[BILLING.key])

    (text,) = services.incidents.values()
    assert "search" in text


@each(BY_ALIAS)
async def test_update_joins_an_unresolved_incident_but_the_next_alarm_does_not(
    services, pager
):
    url = SecretStr(pager.url)
    async with Notifier(url, "relay", page_after_s=0) as notifier:
        await tell(notifier, BILLING)
        await tell(notifier, replace(BILLING, detail="another cause"))
        assert (len(services.requests), len(services.incidents)) == (2, 1)
        await tell(notifier)
        await tell(notifier, replace(BILLING, since=at(3600)))

    assert len(services.incidents) == 2


@each(BY_ALIAS)
@pytest.mark.parametrize(
    ("option", "priority"),
    [
        ("tags=a", "P1"),
        ("priority=", "P1"),
        ("priority=P2", "P2"),
        ("Priority=3", "P3"),
    ],
)
async def test_critical_alarm_is_p1_unless_the_url_has_a_priority(
    services, pager, option, priority
):
    url = SecretStr(f"{pager.url}{'&' if '?' in pager.url else '?'}{option}")
    async with Notifier(url, "relay", page_after_s=0) as notifier:
        await tell(notifier, BILLING)

    (incident,) = services.incidents.values()
    assert f"'priority': '{priority}'" in incident


@each([*SHARED, *MANUAL])
async def test_long_page_keeps_its_problem_and_its_way_out(services, pager):
    command = "cdc parked park 0000-0000000001753448-00000000"
    page = notice(
        "order_service_outbox_events_of_the_european_region",
        kind="consumer",
        detail="the event is too large" + " and more" * 5000,
        remedy=f"to continue: {command}; or {'raise a limit, ' * 3000}",
        runbook="docs/runbook.md#an-event-cannot-be-delivered",
    )

    async with Notifier(SecretStr(pager.url), "relay") as notifier:
        await tell(notifier, page)

    (text,) = services.incidents.values()
    for part in ("is not publishing", "too large", command, "cdc runbook an-event"):
        assert part in text


@each(MANUAL)
async def test_all_clear_pages_nobody(services, pager):
    async with Notifier(SecretStr(pager.url), "relay", page_after_s=0) as notifier:
        await tell(notifier, BILLING, WARNING)
        await tell(notifier, judged=[BILLING.key, SEARCH.key])
        assert not notifier.unsent()

    assert len(services.requests) == 1


@each([SHARED[0], BY_ALIAS[0], MANUAL[-1]])
async def test_command_says_what_must_be_resolved_by_hand(services, pager):
    (trial,) = await send_test_alarm(SecretStr(pager.url), None)

    assert trial.answer.is_accepted
    assert ("by hand" in str(trial)) == (pager not in SHARED)
    assert len(services.incidents) == (pager in MANUAL)


async def test_refused_resolution_does_not_delay_an_alarm(services):
    services.status = 400

    async with Notifier(SecretStr(PAGERDUTY), "relay", page_after_s=0) as notifier:
        notifier.show([], [BILLING.key])
        await eventually(lambda: services.requests)
        services.status = None
        notifier.show([SEARCH], [BILLING.key])
        await eventually(lambda: services.incidents, 30)
