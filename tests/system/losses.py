"""Steps that lose events behind the relay's back, or make them wait.

The test knows which events are gone. The audit has to report exactly those, the trace
has to agree, and the command that the audit prints has to bring them back. Each step
ends with the repair, so later steps find every row's event in the sink again.
"""

import asyncio
import contextlib
import re
import shlex
from dataclasses import dataclass, field

from tests.brokers.registry import brokers_with
from tests.system import diagnostics
from tests.system.diagnostics import READABLE_SINKS
from tests.system.steps import new_runs, step
from tests.system.waiting import Violation

_CLOCK_MARGIN_S = 2.1
"""The audit allows for a row's time to be two seconds ahead of its record's."""

_UNDATED = re.compile(r"([\d,]+) rows? without a record may be lost or merely old")
_RETENTION = ({"retention_ms": 1}, {"retention_bytes": 1 << 30})
# More rows than a run commits, because the relay's count is only a lower bound.
_INSERT_AND_DELETE = """
INSERT INTO {table} (id, aggregatetype, aggregateid, type)
SELECT {id}, 'orders', 'deleted', 'Deleted' FROM generate_series(1, 3000) AS n;
DELETE FROM {table} WHERE aggregateid = 'deleted';
SELECT pg_stat_force_next_flush()
"""


@dataclass
class _Loss:
    """What a step knows beyond the records that it has erased.

    Attributes:
        strays: the relay has published them, but not to the topic of their row.
        expired: the topic's settings allowed their removal.
        ageless: deleted as retention would, from rows that may be of any age.

    """

    strays: set[int] = field(default_factory=set)
    expired: set[int] = field(default_factory=set)
    ageless: set[int] = field(default_factory=set)


@contextlib.asynccontextmanager
async def _observed(system):
    """Run the relays with metrics, and without retention, which would delete rows."""
    await system.stop_relays()
    system.is_observed = True
    try:
        await system.settle()
        yield
        await system.settle()
        await diagnostics.status(system)
    finally:
        system.is_observed = False
        await system.stop_relays()


@contextlib.asynccontextmanager
async def _losing(system):
    """Let the block lose events that have arrived; then check and repair the loss."""
    history, loss = system.history, _Loss()
    async with _observed(system):
        await _deliver_new_events(system)
        yield loss
        history.unmatchable |= await _absent(system, loss, only_streamed=True)
        if system.application.open_transaction or system.missing_topics:
            await _audit(system, loss)  # a loss may still be pending
            await system.unblock()
        await _repair(system, loss, await _conclusive_audit(system, loss))


async def _deliver_new_events(system):
    """Write events, and wait until the relay has nothing in flight."""
    committed, before = system.history.committed, set(system.history.committed)
    await system.write()
    if not system.missing_topics:
        confirmed = set(committed)
        await system.catch_up()
        system.history.unreadable |= committed.keys() - confirmed
        return
    # The stored position stands still, so the relay may resend what it cannot find.
    system.history.unreadable |= committed.keys()
    parked = {one.key for one in committed.values() if one.is_rejectable}
    due = {
        number
        for number in committed.keys() - before
        if committed[number].topic == "orders" and committed[number].key not in parked
    }

    async def have_arrived():
        return due <= {one.number for one in await system.broker.records()}

    await system.operate_until(have_arrived, "the new events arrive")


async def _absent(system, loss, *, only_streamed=False):
    """Return the rows whose event was published, but is not in its topic now.

    ``only_streamed`` ignores the remaining copies from a resnapshot or replay.
    """
    rows, records = await system.application.rows(), await system.broker.records()
    published = loss.strays | {one.number for one in records}
    held = [one for one in records if not one.is_erased]
    return rows & published - {
        one.number for one in held if not (only_streamed and one.run)
    }


async def _excuses(system, loss, numbers):
    """Return the verdicts other than ``missing`` that are true for each lost event."""
    history = system.history
    held = [one for one in await system.broker.records() if not one.is_erased]
    reused = {one.headers["id"] for one in held}  # a lossy failover reissues numbers
    true_for = {
        "expired": loss.expired,
        "unproven": history.unproven,
        "inconclusive": history.undated | loss.ageless,
        "discarded": history.discarded,
        "changed": {n for n in numbers if history.committed[n].id in reused},
        "compacted": {n for n in numbers if _may_be_compacted(history, n)},
    }
    return {n: {name for name in true_for if n in true_for[name]} for n in numbers}


def _may_be_compacted(history, number):
    event = history.committed[number]
    return event.topic in history.compacted_topics and event.key != f"stray-{number}"


async def _audit(system, loss):
    """Check that no finding is false; return the report and the unreported losses."""
    lost = await _absent(system, loss)
    report = await diagnostics.audit(system)
    missing = await diagnostics.compare_findings(system, report, lost - loss.expired)
    excuses = await _excuses(system, loss, lost & await _absent(system, loss))
    if report["counts"]["expired"] > len(loss.expired) + min(
        len(loss.ageless), _undated_rows(report)
    ):
        raise Violation("false excuse", f"{report['counts']['expired']} expired")
    return report, unreported_losses(report, excuses, missing)


def unreported_losses(report, excuses, missing):
    """Return the lost events that the audit has neither found nor accounted for.

    Undated rows are accounted for only by their own blind spot, if it counts them all.
    """
    silent = {n: names for n, names in excuses.items() if n not in missing}
    undated = {n for n in silent if silent[n] == {"inconclusive"}}
    unexcused = {n for n in silent if not silent[n]}
    return unexcused if _undated_rows(report) >= len(undated) else unexcused | undated


def _undated_rows(report):
    spots = [_UNDATED.match(one["reason"]) for one in report["blind_spots"]]
    return sum(int(one[1].replace(",", "")) for one in spots if one)


async def _conclusive_audit(system, loss):
    """Wait until the relay has passed every row; then each loss has to be reported."""

    async def is_conclusive():
        await system.catch_up()
        report, unreported = await _audit(system, loss)
        counts = report["counts"]
        if counts["pending"]:
            return None
        if unreported:
            raise Violation("loss not reported", f"{sorted(unreported)}, but {counts}")
        return report

    report = await system.operate_until(is_conclusive, "the audit reports the loss")
    excuses = await _excuses(system, loss, await _absent(system, loss))
    expired = sum(one == {"expired"} for one in excuses.values())
    if report["counts"]["expired"] < expired:
        raise Violation("audit miscounts", f"{expired} expired, but {report['counts']}")
    for verdicts in ({"expired"}, set()):
        if numbers := sorted(n for n in excuses if excuses[n] == verdicts):
            # A stray is the newest, and the hardest to tell from an expired event.
            is_stray = numbers[-1] in loss.strays
            number = numbers[-1] if is_stray else system.rng.choice(numbers)
            await diagnostics.trace_lost(system, number, is_expired=bool(verdicts))
    return report


async def _repair(system, loss, report):
    """Run the printed commands, which publish each missing event once and no other."""
    history = system.history
    missing = await diagnostics.compare_findings(
        system, report, await _absent(system, loss)
    )
    if system.settings["sink"] == "jsonl":  # a file has one writer
        await system.stop_relays()
    runs = set()
    async with new_runs(system, runs):
        for command in report["replay"]:
            await system.cdc(*shlex.split(command)[1:])
    history.replays |= runs
    sent = sorted(
        one.number for one in await system.broker.records() if one.run in runs
    )
    if sent != sorted(missing):
        raise Violation("remedy does not help", f"{sorted(missing)}, but sent {sent}")
    excused = [history.committed[n].id for n in sorted(await _absent(system, loss))]
    if excused and system.has_rejected_event:
        # Recovery can park an event whose record it cannot match. A replay refuses it.
        parked = (await system.cdc("parked", "list", "--json")).json
        excused = [one for one in excused if one not in {it["id"] for it in parked}]
    if ids := [f"--id={one}" for one in excused]:
        async with new_runs(system, history.replays):
            await system.cdc("replay", *ids, "--yes")
    await _audit(system, _Loss())


async def _stray(system, loss, topic, key=None):
    """Publish an event to a topic that nobody reads, then give its row another one.

    Kafka cannot delete a record from the middle of a partition.
    """
    application = system.application
    await system.broker.create_unread_topic("void")
    event = await application.emit(key or "stray", "void")
    await system.settle()
    event.topic, event.key = topic, key or f"stray-{event.number}"
    await system.database.sql(
        f"UPDATE {application.tables[0]} SET aggregatetype = '{topic}',"
        f" aggregateid = '{event.key}' WHERE id = '{event.id}';"
        " SELECT pg_stat_force_next_flush()"
    )
    loss.strays.add(event.number)


@step("loss", 3, sink=READABLE_SINKS)
async def lose_events(system):
    """Remove some old and some new events from the sink."""
    rng = system.rng
    async with _losing(system) as loss:
        if system.settings["sink"] != "kafka":
            numbers = sorted({one.number for one in await system.broker.records()})
            await system.broker.erase({numbers[-1], *rng.choices(numbers, k=5)})
            if system.settings["sink"] == "redis":  # it looks like trimming
                loss.ageless = system.history.ageless & await _absent(system, loss)
            return
        await system.broker.truncate(rng.randrange(2), rng.choice([0.3, 0.7, 1]))
        loss.ageless = system.history.ageless & await _absent(system, loss)
        for topic in ("orders", *system.history.compacted_topics):
            await _stray(system, loss, topic)


@step("loss", 2, sink=("kafka",))
async def expire_topic(system):
    """Let retention empty a topic; then lose an event while one partition is idle."""
    broker = system.broker
    async with _losing(system) as loss:
        await broker.configure(**system.rng.choice(_RETENTION))
        for partition in range(2):
            await broker.truncate(partition, 1)
        loss.expired = await _absent(system, loss)
        await system.settle()  # the first record of the partition of the key "probe"
        await asyncio.sleep(_CLOCK_MARGIN_S)
        await _stray(system, loss, "orders", "probe")
    await broker.configure()


@step("loss", 3, sink=("redis",))
async def redis_trims_acknowledged(system):
    """Let the relay trim a full Redis, which the audit must not report as a loss."""
    broker = system.broker
    async with _losing(system) as loss:
        async with broker.without_memory():
            await system.write()
            await system.operate_until(broker.consume_all, "the stream is trimmed")
        loss.expired = await _absent(system, loss)
    await broker.forget_trimming()


@step("loss", 2, sink=READABLE_SINKS)
async def recreate_topic(system):
    """Delete a topic or the file, under a running relay or a stopped one."""
    async with _losing(system) as loss:
        if system.rng.random() < 0.5:
            await system.stop_relays()
        await system.broker.delete_topic()
        if system.settings["sink"] != "jsonl":
            system.due_alarms.add("topic_lost")
        await _audit(system, loss)
        await system.broker.create_topic("orders")
        await system.write()


@step("loss", 2, source=("polling",))
async def delete_unpolled_rows(system):
    """Delete rows in the transaction that inserts them, which polling cannot see."""
    if system.source == "polling":
        table = system.application.tables[0]
        new_id = "-n" if system.settings["ids"] == "serial" else "gen_random_uuid()"
        async with _observed(system):
            await system.database.sql(_INSERT_AND_DELETE.format(table=table, id=new_id))
            system.due_alarms.add("rows_deleted")


@step("loss", sink=brokers_with("is_remote"))
async def broker_outage(system):
    """Keep the broker down until metrics and status show that an event is waiting."""
    async with _observed(system):
        await system.broker.proxy.cut()
        await system.application.emit("probe")
        await diagnostics.outage(system)
        await system.broker.proxy.restore()
