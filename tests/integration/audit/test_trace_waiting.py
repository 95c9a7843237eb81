"""``cdc trace`` names the event for which a consumer's stored event waits."""

import psycopg
import pytest

from tests.integration.audit.stage import ask, deliver, insert
from walferry import Inbox, Message, PermanentError

pytestmark = pytest.mark.postgres


def reject(_connection, _event):
    raise PermanentError("no such basket")


async def test_waiting_event_has_the_id_and_error_of_the_one_that_failed(shop):
    failed, _, last = ids = await insert(shop.source, 3)
    await deliver(shop)
    await shop.source.execute(Inbox.create_table())
    with psycopg.connect(shop.source.dsn) as connection:
        for name, some in ("mail", ids), ("stock", [last]):
            for one in some:
                event = Message(headers=(("id", one.encode()),), ordered_by="4711")
                Inbox(name).process(connection, event, reject)
    command = "trace", last, "--inbox", shop.source.dsn

    mail, stock = (await ask(shop, *command))["events"][0]["consumers"]
    _, text, _ = await shop.cdc(*command)

    assert (mail["state"], mail["waits_for"]) == ("parked", failed)
    assert "no such basket" in mail["error"]
    assert (stock["state"], stock["waits_for"]) == ("parked", None)
    [line] = (line for line in text.splitlines() if "mail in" in line)
    assert (failed in line, "parked" in line) == (True, False)
