"""Makes a consumer's database lose commits, and acts as its operator."""

import asyncio
import sys

from psycopg.conninfo import make_conninfo

from tests.services.kafka_consumers import EFFECTS
from tests.services.transactions import uri
from tests.waiting import eventually
from walferry import Inbox

USAGE, WAITS = 2, 5
_TABLES = "walferry_inbox", "walferry_inbox_failed", "walferry_inbox_offsets", "effect"


async def back_up(database):
    copies = (f"CREATE TABLE backup.{one} AS TABLE {one}" for one in _TABLES)
    begin = "DROP SCHEMA IF EXISTS backup CASCADE; CREATE SCHEMA backup"
    await database.execute(";".join([begin, *copies]))


async def restore(database, then="SELECT"):
    """Restore the backup in place, in one transaction that ends with ``then``."""
    copies = (
        f"DELETE FROM {one};"
        f" INSERT INTO {one} OVERRIDING SYSTEM VALUE TABLE backup.{one}"
        for one in _TABLES
    )
    begin = "DROP TABLE walferry_inbox", Inbox.create_table()
    await database.execute(";".join([*begin, *copies, then]))


async def ordinary_role(database):
    """Return the DSN of a role that may use all tables, and owns none."""
    role = database.slot
    await database.execute(
        f"CREATE ROLE {role} LOGIN; GRANT ALL ON effect_n_seq TO {role};"
        f" GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}"
    )
    return make_conninfo(database.dsn, user=role)


async def operate(database, *words, code=0):
    """Run ``walferry inbox`` without a terminal, and return its output."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "walferry", "inbox", *words),
        *("--dsn", uri(database.dsn)),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output = (await asyncio.wait_for(process.communicate(), 60))[0].decode()
    assert process.returncode == code, output
    return output


async def waits_for_operator(inbox):
    """Wait for the state on which ``WalferryNotConsuming`` pages, with a remedy."""

    def is_waiting():
        sources = inbox.status().sources
        assert {one.state for one in sources} == {"waiting"}
        return all("walferry inbox rewind" in one.reason for one in sources)

    await eventually(is_waiting, 60)


async def has_effects(database, *names):
    """Wait until exactly these events are applied, in this order."""

    async def are_applied():
        assert await database.value(EFFECTS) == list(names)
        return True

    await eventually(are_applied, 60)
