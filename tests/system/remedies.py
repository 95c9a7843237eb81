"""What the operator does when the relay stops: run a command that it printed."""

import asyncio
import re
from functools import partial

from tests.system.waiting import Violation, until

WITHHELD = "a recovery has withheld"
_PARK = re.compile(r"cdc (parked park [\w-]+)")
_PARK_ALL = re.compile(r"cdc ([\w -]+ --park)")
_ACCEPT_GAP = re.compile(r"cdc (adopt --accept-gap [0-9A-F]+/[0-9A-F]+)")
_NEEDS_NEW_SLOT = re.compile("has not finished|only a new one has a snapshot")
_RECOVER = "cdc recover"
_STATEMENT = re.compile(r"(?:INSERT INTO|UPDATE) [^;]+;(?: SELECT [^;]+;)*")
_UNPROVEN = "cdc recover --all"
_REQUIREMENT, _REJECTED = 3, 5
STOPPING = "stop", "default"
"""The policies under which a rejected event can stop a relay or a command."""
_MAX_STOPS = 40


class Undecided(Exception):
    """A command declines to act until the relay has stored another position."""


async def apply_remedy(system, failure):
    remedy = failure.get("remedy", "")
    system.stops += 1
    if system.stops > _MAX_STOPS:
        raise Violation("remedy does not help", failure)
    if (command := _PARK_ALL.search(remedy)) and stops_at_rejects(system):
        await system.cdc(*command[1].split(), unblocks=True)
    elif remedy.endswith("CDC_ON_REFUSED=park") and stops_at_rejects(system):
        await _run_once(system, {"CDC_ON_REFUSED": "park"})
    elif failure.get("exit_code") == _REJECTED:
        await _park(system, remedy)
    elif not system.may_stop:
        raise Violation("false alarm", failure)
    elif not await _follow_migration_remedy(system, failure, remedy):
        await _recover(system, failure, remedy)


async def _follow_migration_remedy(system, failure, remedy):
    """Follow docs/lifecycle.md; return False if it does not cover this stop."""
    reason = failure.get("reason", "")
    if system.is_moved:
        await _accept_new_cluster(system, remedy)
    elif statement := _STATEMENT.search(remedy):
        await system.database.sql(statement[0])
    elif "column txid" in reason and _RECOVER in remedy:
        await _adopt(system)
    elif "was replaced" in reason and (accept := _offered_gap(failure)):
        await system.database.forget_slot_copy()
        if not await _recovered(system):
            await system.cdc(*accept, unblocks=True)
            await run_to_end(system, "replay", "--unproven")
    else:
        return False
    return True


def _offered_gap(failure):
    """Return the command that skips the gap, which only the same history offers."""
    found = _ACCEPT_GAP.search(" ".join(failure.get("choices", ())))
    return found and found[1].split()


async def _recovered(system):
    """Run ``cdc recover`` every other time; otherwise the caller runs its steps."""
    if system.rng.random() < 0.5:
        return False
    system.allowed_alarms.add("outage")
    try:
        await run_to_end(system, "recover", may_crash=True)
    except Undecided:
        return False
    return True


async def _recover(system, failure, remedy):
    reason, accept = failure.get("reason", ""), _offered_gap(failure)
    if _RECOVER not in remedy and "cdc resnapshot" not in remedy:
        raise Violation("no remedy", failure)
    if "parking" in remedy:
        await run_to_end(system, "replay", "--unproven")
    elif "no row proves" in reason:
        if not await may_lack_proof(system):
            raise Violation("false alarm", failure)
        await resnapshot(system, "--all")
    elif system.may_doubt(reason):
        note_unverified_history(system)
        await resnapshot(system, "--all")
    elif not accept and _RECOVER in remedy and not _NEEDS_NEW_SLOT.search(reason):
        await _accept_other_history(system, failure)
    elif accept and system.rng.random() < 0.25:
        await system.database.forget_slot_copy()
        await system.cdc(*accept, unblocks=True)
        arrived = {record.number for record in await system.broker.records()}
        system.note_gap(system.history.committed.keys() - arrived)
    else:
        await _replace_slot(system, remedy)


async def _replace_slot(system, remedy):
    await system.database.forget_slot_copy()
    # On a server that cannot be verified, recover would not ask for a range.
    is_verified = _RECOVER in remedy and not system.database.unverified_until
    if not (is_verified and await _recovered(system)):
        await resnapshot(system)


async def may_lack_proof(system):
    """Tell if docs/recovery.md lets an automatic resnapshot ask for a range.

    That takes a restart since the relay last stored a position, and none of the proofs:
    a later promotion, a commit timestamp, or the row of a random id.
    """
    settings, history = system.settings, system.history
    if (
        settings["slot_loss"] != "resnapshot"
        or not system.database.unverified_until
        or system.is_just_promoted
        or settings["table"] == "undated"  # its server keeps commit timestamps
    ):
        return False
    streamed = history.committed.keys() - history.backdated
    return settings["ids"] != "uuid4" or not streamed <= await system.application.rows()


def stops_at_rejects(system):
    return system.has_rejected_event and system.settings["rejected"] in STOPPING


async def _run_once(system, settings):
    await system.unblock()
    await system.start_relay(settings)
    (relay,) = system.relays

    async def is_done():
        return relay.has_ended or relay.state == "streaming"

    await until(is_done, "the relay has parked the rejected rows")
    await system.stop_relays()


async def _park(system, remedy):
    command = _PARK.search(remedy)
    if not command or not stops_at_rejects(system):
        raise Violation("stopped at a rejected event", remedy)
    await system.cdc(*command[1].split())


async def _accept_other_history(system, failure):
    """Follow docs/failover.md: adopt if the slot has survived, else resnapshot."""
    history = system.history
    if not history.lost_in_failover | history.repolled:
        raise Violation("false alarm", failure)
    history.reported_lost |= history.lost_in_failover
    if await _recovered(system):
        return
    if system.source == "polling" or await system.database.slot("true"):
        await system.cdc("adopt")
    else:
        await resnapshot(system, "--all")


async def _accept_new_cluster(system, remedy):
    if _RECOVER not in remedy:
        raise Violation("no remedy", remedy)
    if await _recovered(system):
        if system.source == "polling":
            await _note_reset_txids(system)
    elif system.source == "polling":
        await _adopt(system, starts_first=system.rng.random() < 0.5)
    else:
        await resnapshot(system, "--all")


async def _adopt(system, *, starts_first=False):
    result = await system.cdc("adopt")
    await _note_reset_txids(system)
    if starts_first:
        await system.settle()
        await system.stop_relays()
    if _UNPROVEN in result.out:
        await run_to_end(system, "replay", "--unproven")


async def _note_reset_txids(system):
    """A restored row loses its ``txid``, and with it its exact place in the order."""
    for number in await system.application.rows("txid <= '1'"):
        system.history.committed[number].has_sequence = False


def note_unverified_history(system):
    """A server that cannot be verified counts as another one: no short id matches."""
    if system.database.unverified_until:
        system.history.unmatchable |= system.history.committed.keys()


async def resnapshot(system, *options):
    system.allowed_alarms.add("outage")
    await system.database.forget_slot_copy()
    async with system.under_load():
        try:
            await run_to_end(system, "resnapshot", *options, may_crash=True)
        except Undecided:
            note_unverified_history(system)
            await run_to_end(system, "resnapshot", "--all")


async def run_to_end(system, *words, may_crash=False):
    """Repeat a command that publishes, parking each event that stops it."""
    if may_crash and system.rng.random() < 0.3:
        pause = partial(asyncio.sleep, system.rng.uniform(0.1, 1.5))
        await system.cdc(*words, "--yes", kill_when=pause)
    # A switch refuses restored rows until their txid is reset.
    codes = (0, _REJECTED, _REQUIREMENT) if words[0] == "switch" else (0, _REJECTED)
    for _ in range(_MAX_STOPS):
        result = await system.cdc(*words, "--yes", codes=codes, unblocks=True)
        if result.code == 0:
            return
        if result.code == _REQUIREMENT and "polling --force" in result.err:
            words = (*words, "--force")  # the application itself never deletes rows
        elif result.code == _REQUIREMENT:
            if not (statement := _STATEMENT.search(result.err)):
                raise Violation("no remedy", result.err)
            await system.database.sql(statement[0])
            await _note_reset_txids(system)
        elif (command := _PARK_ALL.search(result.err)) and stops_at_rejects(system):
            words = [word for word in command[1].split() if word != "--yes"]
        else:
            await _park(system, result.err)
    raise Violation("remedy does not help", result.err)
