"""A pasted URL of each service works, stays secret, and carries only text."""

import logging
import sys

import pytest
from pydantic import SecretStr
from structlog.testing import capture_logs

from slots.notify.destinations import destinations_of
from slots.notify.notifier import Notifier
from slots.notify.trial import send_test_alarm
from slots.state import Level
from tests.relays.process import program
from tests.servers.alert_services import (
    DISCORD,
    EMAIL,
    GOOGLE_CHAT,
    PAGERDUTY,
    TEAMS,
    TEAMS_ON_AZURE,
    TOKEN,
)
from tests.unit.slots.notify.notices import MARKUP, notice
from walferry_base.errors import BadWebhook

ALL = f"{DISCORD},{GOOGLE_CHAT} {TEAMS}\n{PAGERDUTY}"
REMEDY = "set CDC_SLOT__NAME=a_b and CDC_SLOT__WAIT_S=5, then `cdc recover --yes`"


@pytest.mark.parametrize(
    ("service", "url"),
    [
        ("discord", DISCORD),
        ("discord", f"{DISCORD}?wait=true&thread_id=77"),
        ("discord", DISCORD.replace("discord.com/api", "ptb.discordapp.com/api/v10")),
        ("google_chat", GOOGLE_CHAT),
        ("teams", TEAMS),
        ("teams", TEAMS_ON_AZURE),
        ("pagerduty", PAGERDUTY),
        ("pagerduty", f"pagerduty://{TOKEN}"),
        ("pagerduty", f"pagerduty://{TOKEN}@apikey"),
    ],
)
async def test_long_alarm_arrives_with_its_remedy_and_no_markup(services, service, url):
    detail = " ".join(MARKUP) + " and more" * 1000

    async with Notifier(SecretStr(url), "relay") as notifier:
        notifier.show([notice(detail=detail, remedy=REMEDY)])

    (text,) = services.texts[service]
    assert REMEDY in text
    assert not [markup for markup in MARKUP if markup in text]


async def test_region_and_thread_of_a_pasted_url_are_kept(services):
    european = PAGERDUTY.replace("events.", "events.eu.")

    await send_test_alarm(SecretStr(f"{european} {DISCORD}?thread_id=77"), None)

    targets = dict(services.requests)
    assert targets.keys() == {"events.eu.pagerduty.com", "discord.com"}
    assert targets["discord.com"].endswith("?thread_id=77")


@pytest.mark.parametrize("form", ['"{}"', "<{}>\r\n"])
async def test_heartbeat_url_is_read_like_a_destination(chat, form):
    (trial,) = await send_test_alarm(None, SecretStr(form.format(chat.url)))

    assert trial.answer.is_accepted
    assert len(chat.heartbeats) == 1


@pytest.mark.parametrize(
    ("answer", "is_accepted"),
    [(b"OK (not found)", False), (b"OK (rate limited)", True)],
)
async def test_heartbeat_for_an_unknown_check_fails(chat, answer, is_accepted):
    chat.heartbeat_answer = answer

    (trial,) = await send_test_alarm(None, SecretStr(chat.url))

    assert trial.answer.is_accepted is is_accepted


async def test_email_has_the_problem_as_its_subject(services):
    async with Notifier(SecretStr(EMAIL), "relay") as notifier:
        notifier.show([notice("orders", remedy="start it if a < b")])

    ((subject, body),) = services.texts["email"]
    assert subject.startswith("CRITICAL")
    assert "orders" in subject
    assert "start it if a &lt; b" in body


async def test_pagerduty_has_one_incident_for_each_critical_alarm(services):
    warning = notice("b", level=Level.WARNING)

    async with Notifier(SecretStr(PAGERDUTY), "relay") as notifier:
        for notices, count in (
            ([warning], 0),
            ([notice("a"), notice("b")], 2),
            ([notice("a"), warning], 1),
            ([], 0),
        ):
            notifier.show(notices)
            await notifier.flush(30)
            assert len(services.incidents) == count

    assert len(services.requests) == 4


@pytest.mark.parametrize("status", [None, 403, 503])
async def test_debug_logs_and_answers_have_no_token(services, caplog, status):
    caplog.set_level(1)
    services.status = status

    trials = await send_test_alarm(SecretStr(ALL), None)
    logging.getLogger("apprise").info("the application's own")

    assert [trial.answer.is_accepted for trial in trials] == [not status] * 4
    assert all(str(status or "ok") in str(trial) for trial in trials)
    assert TOKEN not in caplog.text + str(trials)
    assert "the application's own" in caplog.text


@pytest.mark.parametrize(
    "url",
    [
        f"htps://127.0.0.1/{TOKEN}",
        f"discord://{TOKEN}",
        GOOGLE_CHAT.replace("key=k-1&", ""),
        TEAMS.partition("&")[0],
    ],
)
def test_unusable_url_is_named_by_its_number(url, chat, caplog):
    caplog.set_level(1)

    with pytest.raises(BadWebhook, match="address 2") as caught:
        destinations_of(SecretStr(f"{chat.url} {url}"))

    assert TOKEN not in f"{caught.value} {caught.value.hint} {caplog.text}"


async def test_only_a_service_needs_the_extra(chat, monkeypatch):
    monkeypatch.setitem(sys.modules, "apprise", None)

    await send_test_alarm(SecretStr(f"{chat.url} json+{chat.url}"), None)
    with pytest.raises(BadWebhook) as caught:
        destinations_of(SecretStr(DISCORD))
    with capture_logs() as logged:
        Notifier(SecretStr(DISCORD), "relay")  # a relay still starts

    assert len(chat.bodies) == 2
    assert "walferry[notify]" in caught.value.hint
    assert [line["remedy"] for line in logged] == [caught.value.hint]


@pytest.mark.parametrize(
    ("command", "prefix", "failure"),
    [("cdc", "CDC_ALARMS__", 3), ("slots", "SLOTS_", 1)],
)
async def test_command_reports_each_answer(services, chat, command, prefix, failure):
    async def run(settings):
        return await program(f"{command}.cli", ["test-alarm"], settings, 90)

    chat.answers = [404]
    urls = {f"{prefix}NOTIFY": f"{chat.url} {ALL}", f"{prefix}HEARTBEAT": chat.url}

    code, out, err = await run(services.environment | urls)

    assert code == failure, err
    assert [line.split()[0] for line in out.splitlines()] == ["FAILED", *["ok"] * 5]
    assert "404" in out
    assert TOKEN not in out + err
    assert (len(services.texts), services.incidents, len(chat.heartbeats)) == (4, {}, 1)
    assert (await run({f"{prefix}NOTIFY": chat.url}))[0] == 0
    assert (await run({}))[0] == 2
