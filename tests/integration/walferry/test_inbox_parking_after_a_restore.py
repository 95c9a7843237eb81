"""Deaths that were counted on one server park nothing on the next."""

import threading

import pytest

from tests.servers.redis import redis_server
from tests.services.kafka_consumers import EFFECTS, TABLES, apply
from tests.services.lost_commits import back_up, has_effects
from tests.services.patterns import returns
from tests.services.queues import Redis, consuming
from walferry import Inbox

pytestmark = [pytest.mark.postgres, pytest.mark.redis]
RECORDED = """
SELECT (SELECT count(*) FROM walferry_inbox) + count(*) FROM walferry_inbox_failed
"""
A1_IS_APPLIED_AND_A2_HAS_KILLED = """
DELETE FROM walferry_inbox_failed WHERE event_id = 'a1';
UPDATE walferry_inbox_failed
SET error = 'Unfinished: the process has probably died in its handler'
    || ' (unfinished tries: 3)'
"""
# The trigger runs as the claim commits, and so before the transaction that parks.
RESTORE_AFTER_FATAL_CLAIM = """
CREATE FUNCTION restore() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN
    DELETE FROM walferry_inbox_failed;
    INSERT INTO walferry_inbox_failed
    OVERRIDING SYSTEM VALUE TABLE backup.walferry_inbox_failed;
    ALTER TABLE walferry_inbox RENAME TO lost;
    CREATE TABLE walferry_inbox (LIKE lost INCLUDING ALL);
    RETURN NULL;
END';
CREATE CONSTRAINT TRIGGER restore AFTER UPDATE ON walferry_inbox_failed
INITIALLY DEFERRED FOR EACH ROW WHEN (NEW.error LIKE '%tries: 4)')
EXECUTE FUNCTION restore()
"""


@pytest.fixture
def queue(topic):
    with redis_server() as server:
        yield Redis(server.url, topic)


async def test_event_is_not_parked_behind_one_that_is_retrying_again(database, queue):
    """Without ``park_key``, a parked last row would let new events pass both."""
    is_mended = threading.Event()

    def handler(connection, event):
        if event.id == "a1" and not is_mended.is_set():
            raise KeyError
        return apply(connection, event)

    def running():
        inbox = Inbox("billing", attempts=10_000, park_key=False)
        arguments = inbox, queue, database.dsn, handler
        return consuming(*arguments, is_async=False, retry_delay_s=0.1)

    await database.execute(TABLES)
    async with running():
        queue.send("a1", "a2")
        await returns(database, RECORDED, 2)
    await back_up(database)
    await database.execute(A1_IS_APPLIED_AND_A2_HAS_KILLED)
    await database.execute(RESTORE_AFTER_FATAL_CLAIM)

    async with running():
        await returns(database, "SELECT count(to_regclass('lost'))", 1)
        queue.send("a3")
        await returns(database, RECORDED, 3)
        assert await database.value(EFFECTS) == []

        is_mended.set()
        await has_effects(database, "a1", "a2", "a3")
