"""What reaches people when a relay, or an audit, reports a given state."""

import json
import os
from collections import Counter
from pathlib import Path

import pytest

from cdc.app.alerting.audit import notify_of_audit
from cdc.app.alerting.delivery import Sample
from cdc.app.alerting.relay import Alerting, Observation
from cdc.audit.report import Report
from cdc.audit.verdicts import Verdict
from cdc.relay.health import Problem
from cdc.runtime.relay_states import State
from cdc.settings import Settings
from slots.state import History
from slots.view import View
from tests.released import open_alarms
from tests.waiting import eventually

RECORDINGS = sorted(Path(open_alarms.__file__).parent.glob("*/open_alarms.json"))
HEALTHY = Observation(Sample(state=State.STREAMING), View(history=History(), alarms=()))
SECRET = "hunter2-hunter2"  # noqa: S105


def settings_for(notify, page_after_s=18):
    return Settings(
        postgres={
            "dsn": f"{open_alarms.SETTINGS['CDC_POSTGRES__DSN']} password={SECRET}"
        },
        slot={"name": "shop"},
        sink="jsonl",
        jsonl={"path": "events.jsonl"},
        alarms={"notify": notify, "page_after_s": page_after_s, "interval_s": 0.05},
    )


def stopped(state, reason, remedy):
    return Observation(Sample(state=state, obstacle=Problem(reason, remedy)))


async def test_secret_in_a_cause_or_remedy_is_masked(chat):
    seen = stopped(State.PARKED, f"the broker said {SECRET}", f"replace {SECRET}")

    async with Alerting(settings_for(chat.url), lambda: seen):
        await eventually(lambda: chat.bodies)

    assert "the broker said" in chat.bodies[0]["text"]
    assert SECRET not in str(chat.bodies)


async def test_slow_failover_ends_with_the_remedy_that_is_needed(chat):
    seen = stopped(State.RETRYING, "no primary", "wait")

    async with Alerting(settings_for(chat.url, page_after_s=0.6), lambda: seen):
        await eventually(lambda: chat.bodies)
        seen = stopped(State.SLOT_LOST, "the slot is gone", "cdc recover")
        await eventually(lambda: chat.bodies[1:])

    assert [body["remedy"] for body in chat.bodies] == ["wait", "cdc recover"]


@pytest.mark.parametrize("path", RECORDINGS, ids=lambda path: path.parent.name)
async def test_alarm_that_a_release_left_open_is_cleared(services, tmp_path, path):
    recording = json.loads(path.read_text())
    folder = tmp_path / f"walferry-alarms-{os.geteuid()}"
    folder.mkdir(mode=0o700)
    for name, content in recording["files"].items():
        (folder / name).write_text(content)
    services.incidents |= recording["incidents"]
    settings = settings_for(open_alarms.SETTINGS["CDC_ALARMS__NOTIFY"])

    async with Alerting(settings, lambda: HEALTHY):
        await eventually(lambda: not list(folder.iterdir()))

    assert not services.incidents
    (text,) = services.texts["discord"]
    assert "CLEARED" in text


async def test_only_a_conclusive_audit_clears_the_alarm(chat):
    async def states_after(**facts):
        report = Report(relay="shop", scope="all rows", tolerated={}, **facts)
        assert await notify_of_audit(settings_for(chat.url), report)
        return [body["state"] for body in chat.bodies]

    blind = [Problem("every recent record has expired", "audit more often")]

    assert await states_after(counts=Counter([Verdict.MISSING])) == ["raised"]
    assert await states_after(blind_spots=blind) == ["raised"]
    assert await states_after() == ["raised", "cleared"]
