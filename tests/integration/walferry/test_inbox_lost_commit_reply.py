"""A commit whose reply was lost still counts among those that a failover can lose."""

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from tests.servers.proxy import Proxy
from tests.servers.redis import redis_server
from tests.services.kafka_consumers import TABLES
from tests.services.lost_commits import back_up, restore, waits_for_operator
from tests.services.patterns import returns
from tests.services.queues import Redis, consuming
from tests.waiting import eventually
from walferry import Inbox

pytestmark = [pytest.mark.postgres, pytest.mark.redis]
DELAY_COMMITS = """
CREATE FUNCTION delay() RETURNS trigger LANGUAGE plpgsql
AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER delay AFTER INSERT ON effect INITIALLY DEFERRED
FOR EACH ROW WHEN (NEW.id = 'a2') EXECUTE FUNCTION delay()
"""
WAITING = """
SELECT count(*) FROM pg_stat_activity
WHERE datname = current_database() AND wait_event = 'advisory' AND query = 'COMMIT'
"""


@pytest.fixture
def queue(topic):
    with redis_server() as server:
        yield Redis(server.url, topic)


@pytest.mark.parametrize(
    "ids", [["a2"], pytest.param(["a1", "a2"], marks=pytest.mark.slow)], ids=len
)
async def test_loss_is_noticed_although_the_next_try_found_a_duplicate(
    database, queue, ids
):
    inbox, address = Inbox("billing"), conninfo_to_dict(database.dsn)
    await database.execute(TABLES)
    await database.execute(DELAY_COMMITS)
    await back_up(database)
    queue.send(*ids)

    async with (
        Proxy(address["host"], int(address["port"])) as proxy,
        await psycopg.AsyncConnection.connect(database.dsn) as holder,
    ):
        await holder.execute("SELECT pg_advisory_xact_lock(1)")
        dsn = make_conninfo(database.dsn, host=proxy.host, port=proxy.port)
        async with consuming(inbox, queue, dsn, is_async=False, batch_size=len(ids)):
            await returns(database, WAITING, 1)
            await proxy.drop_connections()
            await holder.rollback()
            await eventually(lambda: inbox.status().duplicates == len(ids), 60)

            await restore(database)

            await waits_for_operator(inbox)
