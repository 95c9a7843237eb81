"""Steps in which neither the relays nor the writers stop for a change and its recovery.

The operator always uses ``cdc recover``. Each step checks for itself that its events
have arrived, because the replay that ends a run would deliver forgotten rows too.
"""

import asyncio
import contextlib
import re
from functools import partial

from tests.system import remedies, steps
from tests.system.remedies import Undecided
from tests.system.steps import step
from tests.system.waiting import Violation, until

_PGOUTPUT = ("15-pgoutput", "18-pgoutput")
_REQUIREMENT, _REJECTED, _UNHEALTHY = 3, 5, 8
_STATEMENT = re.compile(r"ALTER PUBLICATION [^;]+;")
_BLOCKED_S = 2.0  # how long a relay's own recovery has to wait for the job or a topic
_RESUME_S = 8.0  # longer than a waiting relay takes to look again
_MIGRATIONS = (
    "ALTER PUBLICATION walferry SET (publish = 'insert')",
    "DROP PUBLICATION walferry; CREATE PUBLICATION walferry FOR TABLE {tables}",
)
_ATTACH = """
ALTER TABLE {table} RENAME TO {old};
CREATE TABLE {table} (LIKE {old} INCLUDING ALL EXCLUDING INDEXES, PRIMARY KEY (id))
    PARTITION BY HASH (id);
{move_seq}
ALTER TABLE {table} ATTACH PARTITION {old} FOR VALUES WITH (MODULUS 1, REMAINDER 0)
"""
_IDENTITY_COLUMNS = (
    "SELECT attname FROM pg_attribute"
    " WHERE attrelid = %s::regclass AND attidentity <> '' AND NOT attisdropped"
)
# A partition may not have an identity column of its own.
_MOVE_SEQ = """
SELECT setval(pg_get_serial_sequence('{table}', 'seq'),
              nextval(pg_get_serial_sequence('{old}', 'seq')));
ALTER TABLE {old} ALTER seq DROP IDENTITY;
"""


@step("ddl", 4, source=("slot",), server=_PGOUTPUT)
async def reapply_publication(system):
    """Apply the publication again, or create it anew with Postgres's defaults."""
    if system.source != "slot":
        return
    tables = ", ".join(system.application.tables)
    migration = system.rng.choice(_MIGRATIONS).format(tables=tables)
    async with _incident(system), system.application.busy(system.rng):
        await _change(system, migration)
        if await _needs_operator(system):
            await _recover(system)


@step("maintenance", 4, table=("default", "legacy", "local_time", "undated"))
async def partition_outbox(system):
    """Put a partitioned table under the outbox's name, and attach the old one to it."""
    application, table = system.application, system.application.tables[0]
    kind = f"SELECT relkind::text FROM pg_class WHERE oid = '{table}'::regclass"
    if await system.database.sql(kind) != ["r"]:
        return
    names = {"table": table, "old": f"attached_{max(system.history.committed)}"}
    has_identity = await system.database.sql(_IDENTITY_COLUMNS, table)
    move_seq = _MOVE_SEQ.format(**names) if has_identity else ""
    async with _incident(system), application.busy(system.rng):
        if system.rng.random() < 0.3:
            await system.stop_relays()  # so that the slot keeps the new table's rows
        # After a rollback to a savepoint, a writer holds only the sequence's lock. It
        # can then deadlock with a migration that locks the table and the sequence.
        async with application.paused():
            await _migrate(system, _ATTACH.format(move_seq=move_seq, **names))
            await _note_waiting_events(system)
        await _write_on(system)
        system.history.renumbered |= system.history.committed.keys()
        await _meet_requirements(system, "init")
        async with application.paused():
            await system.init(upgrade=application.has_sequence)
        await _recover(system)


@step("fault", 4, server=_PGOUTPUT)
async def writer_outlasts_recovery(system):
    """A job writes during a gap, and commits once the command has waited or ended."""
    application = system.application
    async with _incident(system):
        async with application.busy(system.rng):
            async with _gap(system):
                await application.begin()
            if not await _needs_operator(system):
                return
            if system.rng.random() < 0.3:
                await _recover(system)  # the job commits if the command waits
            else:
                words = "recover", *await _plan(system), "--wait", "2s", "--yes"
                if (await system.cdc(*words, codes=(0, _REQUIREMENT, _REJECTED))).code:
                    await application.commit()
                    await _recover(system)
        if application.open_transaction:
            # pgoutput caches whether a table is published. It omits the job's first
            # row only if its session has not decoded a later one.
            await _replace_stopped_relays(system)
            await system.catch_up()
            await system.stop_relays()


@step("fault", 4, server=_PGOUTPUT)
async def kill_recovery(system):
    """Kill ``cdc recover``; the relay must say what is missing, and not overtake it."""
    application = system.application
    async with _incident(system) as earlier:
        async with application.busy(system.rng):
            async with _gap(system):
                if steps.STEPS["missing_topic"].applies_to(system.settings):
                    await steps.missing_topic(system)  # so the command cannot finish
            if not await _needs_operator(system):
                return
            words = "recover", *await _plan(system), "--yes"
            await system.cdc(*words, kill_when=await _half_way(system))
            await system.create_missing_topics()
            await _replace_stopped_relays(system)
            await until(partial(_has_reacted, system), "a relay stops or streams")
        if not any(relay.failure for relay in system.relays):
            await system.catch_up()
        if missing := await _missing(system, earlier):
            await _require_alarm(system, missing)
        async with application.busy(system.rng):
            await _recover(system)


async def _has_reacted(system):
    return any(one.failure or one.state == "streaming" for one in system.relays)


@contextlib.asynccontextmanager
async def _incident(system):
    """Yield the earlier events, and require all later ones after the block."""
    await system.unblock()
    await system.database.forget_slot_copy()
    if has_waiting_relays := system.rng.random() < 0.5:
        await system.stop_relays()
        system.waits_for_operator = True
        await system.settle()
        system.waits_for_operator = False
    for relay in system.relays:
        relay.resnapshots = 0
    earlier, system.may_stop = set(system.history.committed), True
    system.allowed_alarms.add("outage")
    try:
        unsent = earlier - await _arrived(system)
        yield earlier
        _note_overlapping(system, unsent | system.history.committed.keys() - earlier)
        await system.unblock()
        await _replace_stopped_relays(system)
        system.may_stop = False
        await system.catch_up()
        if missing := await _missing(system, earlier):
            raise Violation("lost by a recovery", f"events {missing}")
    finally:
        if has_waiting_relays:
            await system.stop_relays()


def _note_overlapping(system, numbers):
    """A recovery takes these from the table, although pgoutput may send them too."""
    history = system.history
    if system.source == "slot" and system.settings["server"] in _PGOUTPUT:
        events = map(history.committed.get, numbers)
        history.across_change |= {
            one.number for one in events if one.opened_with or one.key == "slow"
        }


async def _note_waiting_events(system):
    """These may arrive after the new table's events, except in a compacted topic."""
    history = system.history
    waiting = await system.application.rows(tables=system.application.tables[:1])
    waiting -= await _arrived(system)
    waiting -= {
        n for n in waiting if history.committed[n].topic in history.compacted_topics
    }
    history.replaced_tables.append((waiting, set(history.committed)))


async def _change(system, statements):
    await _migrate(system, statements)
    await _write_on(system)


async def _migrate(system, statements):
    await asyncio.sleep(system.rng.choice([0, 0.7]))  # enough for an empty poll
    system.note(f"  {' '.join(statements.split())}")
    await system.database.sql(statements)


async def _write_on(system):
    """Write before the operator reacts."""
    await system.write()
    await asyncio.sleep(system.rng.choice([0, 1]))
    await system.write()


@contextlib.asynccontextmanager
async def _gap(system):
    """Keep the block's events from the slot, or make polling lose its polls."""
    if system.source == "polling":
        yield
        await _change(system, "DELETE FROM walferry_poll")
        # As after a restore, a numeric id no longer matches its record.
        system.history.unmatchable |= await _arrived(system)
        return
    table = system.application.tables[0]
    await _change(system, f"ALTER PUBLICATION walferry DROP TABLE {table}")
    yield
    await system.write()
    await _change(system, f"ALTER PUBLICATION walferry ADD TABLE {table}")


async def _needs_operator(system):
    """Wait until a relay stops; return False if it recovers by itself instead."""

    async def has_noticed():
        if any(relay.state == "resnapshot" for relay in system.relays):
            await asyncio.sleep(_BLOCKED_S)
        if any(relay.failure for relay in system.relays):
            return True
        if any(relay.state == "resnapshot" for relay in system.relays):
            await system.unblock()
        return any(
            one.resnapshots and one.state == "streaming" for one in system.relays
        )

    await until(has_noticed, "a relay stops or recovers")
    return any(relay.failure for relay in system.relays)


async def _meet_requirements(system, *words):
    """Run a command; if it prints a statement for the publication, apply that first."""
    result = await system.cdc(*words, codes=(0, _REQUIREMENT))
    if result.code:
        # Any earlier statements are those that the command has run itself.
        if not (statements := _STATEMENT.findall(result.out + result.err)):
            raise Violation("no remedy", result.out + result.err)
        await _change(system, statements[-1])
        await system.cdc(*words)


async def _plan(system):
    """Ask for the plan, and return the options that the command turns out to need."""
    options = []
    try:
        if remedies.stops_at_rejects(system):
            codes = 0, _REQUIREMENT, _REJECTED
            result = await system.cdc("recover", "--dry-run", codes=codes)
            options = ["--park"] if result.code == _REJECTED else []
        await _meet_requirements(system, "recover", "--dry-run", *options)
    except Undecided:
        remedies.note_unverified_history(system)
        options.append("--all")
    return options


async def _recover(system):
    await remedies.run_to_end(system, "recover", *await _plan(system))


async def _half_way(system):
    """Return a function that waits until a command has begun to recover."""
    broker, limit_s = system.broker, system.rng.choice([0, 0.1, 3, 3])
    stored = await broker.stored_position(system.database)
    arrived = await _arrived(system)

    async def has_stored():
        return await broker.stored_position(system.database) != stored

    async def has_published():
        return await _arrived(system) - arrived

    async def wait():
        if stored:
            await until(has_stored, "the command stores a position")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit_s if stored else None):
                await until(has_published, "the command publishes")

    return wait


async def _replace_stopped_relays(system):
    """Give the waiting relays time to resume, and start others for the rest."""

    async def none_waits():
        return all(one.has_ended or not one.failure for one in system.relays)

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_RESUME_S):
            await until(none_waits, "the waiting relays resume")
    if any(relay.failure for relay in system.relays):
        await system.stop_relays()
    while len(system.relays) < system.relay_count:
        await system.start_relay()


async def _arrived(system):
    return {record.number for record in await system.broker.records()}


async def _missing(system, earlier):
    """Return the new events that are absent, unless parked, skipped or compacted."""
    history = system.history
    parked = {one.key for one in history.committed.values() if one.is_rejectable}
    excused = earlier | history.in_skipped_gap | await _arrived(system)
    return sorted(
        number
        for number, event in history.committed.items()
        if number not in excused
        and event.key not in parked
        and event.topic not in history.compacted_topics
    )


async def _require_alarm(system, missing):
    result = await system.cdc("status", "--json", codes=(0, _UNHEALTHY))
    if not any("cdc recover" in one["remedy"] for one in result.json["problems"]):
        raise Violation("unfinished recovery not reported", f"events {missing}")
