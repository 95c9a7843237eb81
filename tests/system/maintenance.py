"""Steps for ordinary work by people: migrations, restores and other relays.

The operator follows docs/lifecycle.md and the remedies that the relay prints.
"""

import re
import signal

from psycopg.errors import UndefinedTable

from tests.brokers.jsonl import JsonLines
from tests.system import steps
from tests.system.database import RELAY_ROLE
from tests.system.steps import migrate, step
from tests.system.waiting import Violation, until

_REQUIREMENT, _OPERATOR, _IN_USE = 3, 4, 6
_COPY_ROWS = "INSERT INTO {new} SELECT * FROM {old};"
# LIKE gives an identity column a new sequence, which starts at 1 without this.
_CONTINUE_SEQ = """
SELECT setval(s, GREATEST(pg_sequence_last_value(s), (SELECT max(seq) FROM {new})))
  FROM pg_get_serial_sequence('{new}', 'seq') AS s;
"""
_RESTORE_TYPE = """
ALTER TABLE {table} ADD type text;
UPDATE {table} SET type = 'Type' || mod((payload->>'n')::int, 2)
"""


async def _fall_behind(system):
    """Leave events waiting; half of the time a relay runs through what follows."""
    if system.rng.random() < 0.5:
        await system.stop_relays(system.rng.choice([signal.SIGTERM, signal.SIGKILL]))
    await system.write()


async def _restart(system):
    """Write to the changed table, and have the relays started again."""
    await system.write()
    await system.stop_relays()
    system.history.renumbered |= system.history.committed.keys()


@step("maintenance", 2)
async def replace_table(system):
    """Put a new table under the outbox's name, either empty or with the old rows."""
    application, history = system.application, system.history
    await system.unblock()
    await _fall_behind(system)
    table, old = application.tables[0], f"retired_{max(history.committed)}"
    rows = await application.rows(tables=[table])
    copy = ""
    # Recovery reads only the new table, so rows that still need it have to move.
    needs_rows = system.has_rejected_event or system.has_skipped_gap
    if needs_rows or system.rng.random() < 0.5:
        continues_seq = application.has_sequence and len(rows) % 2 == 1
        copy = _COPY_ROWS + _CONTINUE_SEQ * continues_seq
        history.has_restarted_seq |= application.has_sequence and not continues_seq
        history.note_rewrite()
    else:
        history.left_behind |= rows
    script = f"CREATE TABLE rebuilt (LIKE {table} INCLUDING ALL);"
    swap = (
        f"ALTER TABLE {table} RENAME TO {old}; ALTER TABLE rebuilt RENAME TO {table};"
    )
    if system.rng.random() < 0.5:
        script += copy.format(new="rebuilt", old=table) + swap
    else:
        script += swap + copy.format(new=table, old=old)
    await migrate(system, script)
    history.replaced_tables.append((rows, set(history.committed)))
    system.has_open_gap = True  # for the rows that the new table begins with
    await _restart(system)
    await system.init(upgrade=application.has_sequence)
    system.may_stop = True
    await system.catch_up()


@step("maintenance")
async def drop_mapped_column(system):
    """Drop a column by mistake, and restore it with its values."""
    application, history = system.application, system.history
    await system.unblock()
    await _fall_behind(system)
    await migrate(system, "ALTER TABLE {table} DROP type")
    application.table_without_type = application.tables[0]
    await system.write()
    await migrate(system, _RESTORE_TYPE)
    application.table_without_type = None
    history.note_rewrite()
    await _restart(system)
    system.may_stop = system.source == "slot"


@step("maintenance")
async def drop_ordering_columns(system):
    """Drop ``txid`` and ``seq``, as a generated migration does, and upgrade again."""
    application, history = system.application, system.history
    if not application.has_sequence:
        return
    await _fall_behind(system)
    await migrate(system, "ALTER TABLE {table} DROP txid, DROP seq")
    await system.write()
    for event in history.committed.values():
        event.has_sequence = False
    history.note_rewrite()
    history.unproven |= history.polled  # only txid proved that polling selected them
    if system.settings["table"] == "undated":
        rows = await application.rows(tables=application.tables[:1])
        history.ageless |= rows
        history.undated |= rows if history.unproven else set()
    await system.init(upgrade=True)
    await _restart(system)
    system.may_stop = system.source == "polling"


@step("maintenance")
async def change_owner(system):
    await _fall_behind(system)
    owner = system.rng.choice(["pg_monitor", "pg_signal_backend", "postgres"])
    await migrate(system, f"ALTER TABLE {{table}} OWNER TO {owner}")


@step("maintenance", 2, role=("restricted",))
async def revoke_grants(system):
    """Revoke the relay's access to the outbox; run what ``cdc check`` prints."""
    await _fall_behind(system)
    await migrate(system, f"REVOKE ALL ON {{table}} FROM {RELAY_ROLE}")
    await system.write()
    result = await system.cdc("check", codes=(0, 3))
    grants = re.findall(r"GRANT [^;\n]+", result.out + result.err)
    if system.source == "polling" and not grants:
        raise Violation("no remedy", result.out + result.err)
    for statement in grants:
        await system.database.sql(statement)
    await system.stop_relays()
    await system.settle()
    # Commands such as prune need more than the running relay does.
    await migrate(system, f"GRANT SELECT, UPDATE, DELETE ON {{table}} TO {RELAY_ROLE}")


@step("maintenance", 4, table=("range",))
async def attach_partition(system, *, was_attached_empty=False):
    """Load old rows into a table, attach that to the outbox, and maybe update them."""
    application, database = system.application, system.database
    table, year = application.tables[0], 2000 - max(system.history.committed)
    kind = f"SELECT relkind::text FROM pg_class WHERE oid = '{table}'::regclass"
    if await database.sql(kind) != ["p"]:
        return  # its replacement is not partitioned
    await _fall_behind(system)
    await application.commit()
    archive = f"archive_{year}"
    await database.sql(
        f"CREATE TABLE {archive} (LIKE {table} INCLUDING DEFAULTS);"
        f" ALTER TABLE {archive} ALTER created_at SET DEFAULT '{year:04}-06-01'"
    )
    if has_zero_txid := system.rng.random() < 0.5:
        # Like the rows of an outbox that is older than its txid column.
        await database.sql(f"ALTER TABLE {archive} ALTER txid SET DEFAULT '0'")
    bounds = f"FROM ('{year:04}-01-01') TO ('{year + 1:04}-01-01')"
    attach = f"ALTER TABLE {table} ATTACH PARTITION {archive} FOR VALUES {bounds}"
    if was_attached_empty and not await _attach_and_detach(system, attach, archive):
        return
    loaded = await application.load(archive)
    await system.write()
    await application.commit()
    async with await database.connect() as migration, migration.transaction():
        if system.rng.random() < 0.5:
            # These rows have higher transaction ids than the ATTACH.
            await migration.execute("SELECT pg_current_xact_id()")
            loaded |= await application.load(archive)
        await migration.execute(attach)
    await database.sql("SELECT pg_stat_force_next_flush()")
    system.history.backdated |= loaded
    if has_zero_txid:
        system.history.zero_txid |= loaded
    system.note_gap(loaded)
    if system.rng.random() < 0.5:
        if system.rng.random() < 0.7:
            await _show_new_partition(system)
        # Statistics can lag behind an UPDATE or be reset, as if they were off.
        counts = system.rng.choice(["on", "off"])
        await database.sql(
            f"SET LOCAL track_counts = {counts}; UPDATE {archive} SET type = type"
        )
        system.history.note_rewrite()
    await _after_new_partition(system)


@step("maintenance", 2, table=("range",))
async def reattach_partition(system):
    """Attach an empty table ahead of time; then detach, load and attach it again."""
    await attach_partition(system, was_attached_empty=True)


async def _attach_and_detach(system, attach, archive):
    """Return False if retention has dropped the partition, which is old and empty."""
    table = system.application.tables[0]
    await system.database.sql(attach)
    await _show_new_partition(system)
    await system.application.commit()
    try:
        await system.database.sql(f"ALTER TABLE {table} DETACH PARTITION {archive}")
    except UndefinedTable:
        if system.settings["retention"] == "off":
            raise
        return False
    return True


async def _show_new_partition(system):
    """Restart the relays, which check the partitions when they start."""
    await _after_new_partition(system)
    await system.stop_relays()
    await system.settle()


async def _after_new_partition(system):
    if system.settings["server"].endswith("wal2json"):
        await system.stop_relays()
        system.may_stop = system.source == "slot"


@step("maintenance", 6, source=("polling",), retention=("off", "1s"))
async def import_rows(system):
    """Copy rows in with their ``txid`` between two prunes, and change their xmin."""
    application, database = system.application, system.database
    if system.source != "polling":
        return
    table, imported = application.tables[0], f"import_{max(system.history.committed)}"
    await system.unblock()
    await database.sql(f"CREATE TABLE {imported} (LIKE {table} INCLUDING ALL)")
    await system.write()
    system.note_gap(await application.load(imported))
    await system.write()
    await system.catch_up()  # a copy within an unfinished poll needs `cdc adopt`
    await _fall_behind(system)
    await system.cdc("prune", "--keep", "0s", "--yes")
    await database.sql(_COPY_ROWS.format(new=table, old=imported))
    if system.rng.random() < 0.5:
        await rewrite_table(system)
    else:
        await migrate(system, "UPDATE {table} SET type = type")
        system.history.note_rewrite()
    if system.rng.random() < 0.5:
        await system.stop_relays()
    await system.catch_up()
    await steps.prune(system)


@step("maintenance", 6, sink=("kafka",), source=("polling",), retention=("off", "1h"))
async def copy_newest_value(system):
    """Insert a compacted key's newest value with a ``txid`` older than its record."""
    if system.source == "polling":
        await _replay_copy(system, txid="pg_current_xact_id()")


@step("maintenance", 6, sink=("kafka",), source=("polling",), retention=("off", "1s"))
async def copy_undecidable_value(system):
    """Copy an older time too, so that only the operator knows that the row is newer."""
    if system.source != "polling":
        return
    time = {} if system.settings["table"] == "undated" else {"created_at": "now()"}
    copy = await _replay_copy(system, prunes=True, txid="pg_current_xact_id()", **time)
    await system.cdc("prune", "--keep", "0s", "--yes")
    skipped = await system.cdc("parked", "list", "--skipped")
    if f" {copy.id} " in skipped.out:
        table = system.application.tables[0]
        async with steps.new_runs(system, system.history.late_recoveries):
            await system.cdc("replay", "--id", copy.id, "--table", table, "--yes")


@step("maintenance", 6, sink=("kafka",), source=("polling",), retention=("off", "1h"))
async def copy_two_values(system):
    """Copy two values of a key; the newer has an old ``seq``, and so sorts first."""
    if system.source != "polling" or system.settings["table"] == "undated":
        return
    application, key = system.application, f"state-{max(system.history.committed)}"
    await steps.compacted_topic(system)
    await system.unblock()
    copies = []
    for columns in {}, {"seq": 1}:
        (txid,) = await system.database.sql("SELECT pg_current_xact_id()::text")
        await system.catch_up()
        copies.append(await application.emit_copy(key, "state", txid=txid, **columns))
    system.note_gap({copy.number for copy in copies})
    await steps.replay_unproven(system)
    for one in (await system.cdc("parked", "list", "--skipped", "--json")).json:
        if one["id"] == copies[0].id:
            await system.cdc("parked", "discard", "--skipped", one["position"], "--yes")
            system.history.discarded.add(copies[0].number)


async def _replay_copy(system, *, prunes=False, **expressions):
    """Write a key twice, the second time with column values from before the first."""
    application, key = system.application, f"state-{max(system.history.committed)}"
    await steps.compacted_topic(system)
    await system.unblock()
    copied = {
        column: (await system.database.sql(f"SELECT {expression}::text"))[0]
        for column, expression in expressions.items()
    }
    await application.emit(key, "state")
    await system.catch_up()
    copy = await application.emit_copy(key, "state", **copied)
    system.note_gap({copy.number})
    if prunes:
        await system.stop_relays()
        await system.cdc("prune", "--keep", "0s", "--yes")
    if system.rng.random() < 0.5:
        await steps.switch(system)
    await steps.replay_unproven(system)
    return copy


@step("maintenance")
async def rewrite_table(system):
    await _fall_behind(system)
    column = f"noise_{max(system.history.committed)}"
    await migrate(system, f"ALTER TABLE {{table}} ADD {column} real DEFAULT random()")
    system.history.note_rewrite()


@step("maintenance", 2)
async def dump_and_restore(system):
    """Move to a new cluster, with events waiting."""
    history = system.history
    await system.unblock()
    await system.stop_relays()
    await system.write()
    await system.note_dump()
    await system.application.aclose()
    await system.database.move_to_new_cluster()
    history.unmatchable |= history.committed.keys()
    if system.settings["table"] == "undated":
        history.ageless |= history.committed.keys()
    await _restart(system)
    system.may_stop = system.is_moved = True
    await system.settle()
    system.is_moved = False


@step("maintenance")
async def second_service(system):
    """Another service tries the same names or the same slot, and is refused."""
    await system.create_missing_topics()
    await system.catch_up()
    before = len(system.history.committed)
    await _fall_behind(system)
    # A stopped relay with nothing waiting may move to other tables.
    while len(system.history.committed) == before:
        await system.write()
    theirs = {"CDC_OUTBOX__TABLES": "public.billing"}
    await system.cdc("init", codes=(_OPERATOR,), changes=theirs)
    if system.source == "slot":
        await system.cdc("init", codes=(_OPERATOR,), changes={"CDC_NAME": "second"})


@step("maintenance")
async def second_sink(system):
    """A relay with the same name and tables, but a sink of its own, is refused."""
    await system.settle()
    async with JsonLines() as sink:
        await sink.open(None)
        settings = sink.settings | {"CDC_HANDOVER_S": "0.1"}
        relay = await system.spawn_relay(settings, on_interruption=lambda: None)

        async def is_decided():
            return relay.has_ended or relay.state == "streaming"

        try:
            await until(is_decided, "the second relay is refused")
        finally:
            if not relay.has_ended:
                await relay.end(signal.SIGKILL)
        if relay.exit_code != _OPERATOR or "CDC_NAME=" not in relay.failure["remedy"]:
            raise Violation("second sink not refused", relay.failure or relay.state)


@step("maintenance", 2)
async def second_relay(system):
    """Prune while another relay on the same tables is down; it must miss nothing."""
    history, sources = system.history, ["slot", "polling"]
    await system.unblock()  # a new slot waits for open transactions
    source = system.rng.choice(sources[: 1 + system.application.has_sequence])
    async with JsonLines() as sink:
        await sink.open(None)
        theirs = sink.settings | {
            "CDC_NAME": sink.name,
            "CDC_SOURCE": source,
            "CDC_SLOT__NAME": sink.name,
            "CDC_SLOT__PUBLICATION": sink.name,
        }
        # Polling refuses restored rows until their txid is reset.
        codes = (0, _REQUIREMENT) if source == "polling" else (0,)
        while (result := await system.cdc("init", codes=codes, changes=theirs)).code:
            if not (reset := re.search("UPDATE [^;]+;", result.err)):
                raise Violation("no remedy", result.err)
            await system.database.sql(reset[0])
        before = set(history.committed)
        await system.write()
        await steps.idle(system)
        await system.settle()
        await steps.prune(system)
        due = history.committed.keys() - before
        if deleted := due - await system.application.rows():
            raise Violation("deleted before another relay", f"events {sorted(deleted)}")
        await _deliver(system, sink, theirs, due)
        await system.database.until_released(sink.name)
        if system.source == "slot":
            await _reach_for_our_slot(system, theirs)
        await system.cdc("destroy", "--yes", "--force", changes=theirs)


async def _reach_for_our_slot(system, theirs):
    """The second relay forgets its slot settings; no command may take our slot."""
    await system.settle()
    careless = {k: v for k, v in theirs.items() if not k.startswith("CDC_SLOT__")}
    commands = ["resnapshot --all --yes", "destroy --force --yes", "adopt"]
    if theirs["CDC_SOURCE"] == "polling":
        commands = ["switch slot --yes"]
    words = system.rng.choice(commands).split()
    code = _IN_USE if words[0] == "destroy" else _OPERATOR
    await system.cdc(*words, codes=(code,), changes=careless)


async def _deliver(system, sink, settings, numbers):
    relay = await system.spawn_relay(settings, on_interruption=lambda: None)

    async def has_all():
        if relay.has_ended:
            raise Violation("second relay stopped", relay.failure)
        return numbers <= {record.number for record in await sink.records()}

    try:
        await until(has_all, "the second relay has every event")
    finally:
        await relay.end(signal.SIGTERM)
