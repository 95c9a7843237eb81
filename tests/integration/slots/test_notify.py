"""Webhooks learn the current alarms, without delaying monitoring."""

import asyncio
import base64
import socket
from datetime import datetime
from pathlib import Path
lazy from collections.abc import Iterator

import pytest
from pydantic import SecretStr

from cdc.local import PortLease
from slots.alarm_tracker import Alarm, AlarmState, Change
from slots.notify import AlarmLog, notifier
from slots.notify.notice import Notice
from slots.notify.notifier import Notifier
from slots.state import Kind, Level
from tests.integration.slots.webhook_receiver import WebhookReceiver
from tests.servers.alert_services import AlertServices
from tests.unit.slots.readings import at
from tests.waiting import eventually
from walferry_base.errors import BadWebhook

SERVER = "db:5432/shop as ops"
SECRET = "s3cr3t-token"  # noqa: S105 - a test's


def change(
    state: AlarmState = AlarmState.RAISED,
    level: Level = Level.CRITICAL,
    name: str = "orders",
) -> Change:
    alarm = Alarm(
        kind=Kind.LAG,
        level=level,
        slot_name=name,
        slot_type="logical",
        database="shop",
        text="6 GB behind",
        remedy="look at the consumer",
        since=at(0),
    )
    return Change(state=state, alarm=alarm, was=Level.OK, at=at(5))


def notice(name: str = "orders") -> Notice:
    return Notice.of(change(name=name).alarm, SERVER)


@pytest.fixture
def receiver() -> Iterator[WebhookReceiver]:
    with WebhookReceiver(SECRET).serving() as running:
        yield running


@pytest.fixture
def _redirected():
    with AlertServices():
        yield


@pytest.fixture(autouse=True)
def own_files(monkeypatch, tmp_path):
    monkeypatch.setenv("RUNTIME_DIRECTORY", str(tmp_path))


@pytest.fixture(autouse=True)
def no_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(notifier, "RETRY_DELAYS_S", (0.01,))
    monkeypatch.setattr(notifier, "REFUSED_DELAY_S", 0.01)


@pytest.mark.parametrize(
    ("login", "sent"),
    [("ann:p%40ss%2F", b"ann:p@ss/"), ("ann:p@ss", b"ann:p@ss"), ("token", b"token:")],
)
async def test_credentials_in_url_become_basic_authentication(receiver, login, sent):
    url = receiver.url.replace("://", f"://{login}@") + "?room=Büro 1\n"
    async with Notifier(SecretStr(url), "watch") as webhook:
        webhook.show([notice()])

    assert receiver.logins == [f"Basic {base64.b64encode(sent).decode()}"]


def test_unencoded_slash_in_password_is_rejected_at_start():
    with pytest.raises(BadWebhook):
        Notifier(SecretStr("http://ann:pa/ss@127.0.0.1/"), "watch")


async def test_alarm_is_posted_as_one_json_object_with_a_text_summary(
    receiver: WebhookReceiver,
) -> None:
    async with Notifier(SecretStr(receiver.url), "watch") as webhook:
        webhook.show([notice()])

    (body,) = receiver.bodies
    assert datetime.fromisoformat(body.pop("at")).tzinfo
    text = body.pop("text")
    assert text.startswith("CRITICAL")
    assert socket.gethostname() in text
    assert body == {
        "state": "raised",
        "alarm": "lag",
        "level": "critical",
        "was": "ok",
        "server": SERVER,
        "slot_name": "orders",
        "slot_type": "logical",
        "database": "shop",
        "detail": "6 GB behind",
        "remedy": "look at the consumer",
        "runbook": "docs/runbook.md#walferryslotlag",
        "since": "2026-12-01T12:00:00+00:00",
    }


async def test_alarm_changes_arrive_in_order(receiver: WebhookReceiver) -> None:
    async with Notifier(SecretStr(receiver.url), "watch") as webhook:
        webhook.show([notice(f"s{number}") for number in range(5)])

    assert [body["slot_name"] for body in receiver.bodies] == [
        "s0",
        "s1",
        "s2",
        "s3",
        "s4",
    ]


@pytest.mark.parametrize("code", [500, 503, 429, 404, 302])
async def test_alarm_outlasts_any_number_of_failures(receiver, code, capsys):
    receiver.answers = [code] * 20

    async with Notifier(SecretStr(receiver.url), "watch") as webhook:
        webhook.show([notice()])
        await eventually(lambda: not webhook.unsent())

    assert (len(receiver.bodies), webhook.failed) == (21, 20)
    logged = "".join(capsys.readouterr())
    assert logged.count("webhook_failed") == 5
    assert SECRET not in logged


async def test_refusal_does_not_delay_the_exit(receiver, monkeypatch):
    monkeypatch.setattr(notifier, "REFUSED_DELAY_S", 3600)
    monkeypatch.setattr(notifier, "SHUTDOWN_GRACE_S", 3600)
    receiver.answers = [404] * 10

    async with (
        asyncio.timeout(30),
        Notifier(SecretStr(receiver.url), "watch") as webhook,
    ):
        webhook.show([notice()])

    assert len(receiver.bodies) == 1


@pytest.fixture
def no_grace(monkeypatch):
    monkeypatch.setattr(notifier, "SHUTDOWN_GRACE_S", 0.0)


@pytest.mark.usefixtures("no_grace")
async def test_unreachable_webhook_is_counted_without_logging_its_url(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with PortLease() as closed:
        url = SecretStr(f"http://127.0.0.1:{closed.port}/{SECRET}")
        async with Notifier(url, "watch") as webhook:
            webhook.show([notice()])
            await eventually(lambda: webhook.failed)

    shown = "".join(capsys.readouterr())
    assert "127.0.0.1" in shown
    assert SECRET not in shown + repr(webhook.__dict__)


async def test_hung_webhook_does_not_delay_another(receiver: WebhookReceiver) -> None:
    receiver.gate.clear()

    with WebhookReceiver(SECRET).serving() as other:
        async with Notifier(
            SecretStr(f"{receiver.url}, {other.url}"), "watch"
        ) as webhook:
            webhook.show([notice()])
            await eventually(lambda: other.bodies)
            assert not receiver.bodies
            receiver.gate.set()

    assert receiver.bodies


async def test_shutdown_waits_for_queued_notifications(
    receiver: WebhookReceiver,
) -> None:
    async with Notifier(SecretStr(receiver.url), "watch") as webhook:
        webhook.show([notice(f"s{number}") for number in range(20)])

    await eventually(lambda: len(receiver.bodies) == 20)


@pytest.mark.usefixtures("no_grace")
async def test_malformed_response_is_retried_and_not_logged(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def nonsense(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(SECRET.encode() + b"\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(nonsense, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with (
        server,
        Notifier(SecretStr(f"http://127.0.0.1:{port}/"), "watch") as webhook,
    ):
        webhook.show([notice()])
        await eventually(lambda: webhook.failed > 1)

    assert SECRET not in "".join(capsys.readouterr())


@pytest.mark.parametrize(
    "url", ["", "file:///no/such/file", f"ftp://h/{SECRET}", "http://", SECRET]
)
@pytest.mark.usefixtures("_redirected")
def test_invalid_url_is_rejected_and_not_quoted(url: str) -> None:
    with pytest.raises(BadWebhook) as caught:
        Notifier(SecretStr(url), "watch")

    assert SECRET not in f"{caught.value} {caught.value.hint}"


def test_log_has_each_change(capsys: pytest.CaptureFixture[str]) -> None:
    cleared = change(AlarmState.CLEARED)

    log = AlarmLog()
    log.deliver(cleared, SERVER)
    log.deliver(change(), SERVER)
    log.deliver(change(level=Level.WARNING), SERVER)
    said = "".join(capsys.readouterr())
    assert said.count("alarm_raised") == 2
    assert said.count("alarm_cleared") == 1


async def test_many_alarms_do_not_each_read_all_files(receiver, monkeypatch):
    notices, read, read_bytes = (
        [notice(f"s{n}") for n in range(50)],
        [],
        Path.read_bytes,
    )
    monkeypatch.setattr(Path, "read_bytes", lambda p: read.append(p) or read_bytes(p))

    async with Notifier(SecretStr(receiver.url), "watch") as webhook:
        webhook.show(notices)
        await eventually(lambda: len(receiver.bodies) == len(notices))
        webhook.show([])
        await eventually(lambda: len(receiver.bodies) == 2 * len(notices))

    assert 0 < len(read) <= 5 * len(notices)


async def test_alarm_that_ends_while_others_are_sent_is_left_out(receiver):
    first, second, third = map(notice, ("first", "second", "third"))
    receiver.gate.clear()

    async with Notifier(SecretStr(receiver.url), "watch") as webhook:
        webhook.show([first, second, third])
        await asyncio.sleep(0)  # lets the first request begin
        webhook.show([first, third])
        receiver.gate.set()
        await eventually(lambda: len(receiver.bodies) >= 2)

    assert [body["slot_name"] for body in receiver.bodies] == ["first", "third"]


async def test_alarms_that_another_process_has_cleared_are_left_out(receiver, tmp_path):
    notices = [notice(f"s{n}") for n in range(40)]
    url, keys = SecretStr(receiver.url), [one.key for one in notices]
    async with Notifier(url, "watch") as predecessor:
        predecessor.show(notices)
        await eventually(lambda: len(receiver.bodies) == len(notices))

    receiver.gate.clear()
    async with Notifier(url, "watch") as late:
        late.show([], keys)
        await asyncio.sleep(0)  # lets it find all of them due
        for path in tmp_path.glob("*/*"):
            path.unlink()  # as another process does with each that it clears
        receiver.gate.set()
        await eventually(late._channels[0].is_idle.is_set)

    assert len(receiver.bodies) == len(notices) + 1
