"""What ``cdc init`` and ``cdc check`` say about a first start that sends old rows.

They refuse whatever that start would refuse, because the old poller still runs then.
"""

from contextlib import suppress
from typing import Final

from cdc.check_result import CheckResult, failure, ok, warning
from cdc.errors import RequirementMissing
from cdc.position.record.recovery import FIRST
from cdc.position.rows_before_takeover import inherited_below
from cdc.relay.leadership import begun_position
from cdc.sources.registry import setup_of
from cdc.table.snapshot.condition import BadCondition
from cdc.table.snapshot.old_poller import PollersRows, count_rows
from cdc.table.snapshot.unknown_order import UnknownOrder, refuse_unknown_order
from cdc.wiring import relay_of, sink_of
from walferry_base.errors import WalferryError
from walferry_base.postgres import connect
from walferry_base.text import counted
lazy from cdc.position import Position
lazy from cdc.relay.config import RelayConfig
lazy from cdc.settings import Settings
lazy from cdc.sinks import PositionStore

_NAME: Final = "outbox.old_poller"
_REMOVE: Final = "remove CDC_ALREADY_PUBLISHED from the settings"
_NO_EFFECT: Final = "CDC_ALREADY_PUBLISHED has no effect here"


async def preview_first_start(settings: Settings, *, is_new: bool) -> list[str]:
    """Say what the first start will send; raise the error at which it would stop.

    ``is_new`` decides whether that start is still ahead if the sink cannot be asked.
    """
    config, position = relay_of(settings), None
    try:
        positions = sink_of(settings).positions
        position = await _position(config, positions)
    except WalferryError:  # reported by the steps that follow
        is_ahead = is_new
    else:
        await _refuse_earlier_setup(settings, positions, position)
        is_ahead = _is_ahead(config, position)
    if is_ahead:
        return await _preview(config)
    if config.source.already_published and position and not _has_cut_over(position):
        return [f"{_NO_EFFECT}: the relay continues where it has stopped"]
    return []


async def check_cutover(
    settings: Settings, positions: PositionStore, position: Position | None
) -> list[CheckResult]:
    """Check the rows before the first start, and the old poller after it."""
    config = relay_of(settings)
    if not config.first_snapshot:
        return []
    try:
        await _refuse_earlier_setup(settings, positions, position)
    except WalferryError as exc:
        return [failure(_NAME, str(exc), exc.hint)]
    try:
        if _is_ahead(config, position):
            return await _check_first_start(config)
        return await _check_old_poller(config, position)
    except WalferryError as exc:
        is_bad = isinstance(exc, BadCondition)
        remedy = f"if the old poller is gone, {_REMOVE}" if is_bad else exc.hint
        return [warning(_NAME, f"not checked: {exc}", remedy or "try again")]


async def _check_first_start(config: RelayConfig) -> list[CheckResult]:
    try:
        return [ok(_NAME, line) for line in await _preview(config)]
    except BadCondition as exc:
        return [failure(_NAME, str(exc), exc.hint)]
    except UnknownOrder as exc:
        return [failure("outbox.first_rows", str(exc), exc.hint)]


async def _position(config: RelayConfig, positions: PositionStore) -> Position | None:
    with suppress(RequirementMissing):  # the store itself does not exist
        async with positions:
            return begun_position(await positions.read(config.name))
    return None


async def _refuse_earlier_setup(
    settings: Settings, positions: PositionStore, position: Position | None
) -> None:
    if relay_of(settings).source.already_published:
        await setup_of(settings).refuse_earlier_setup(positions, position)


def _is_ahead(config: RelayConfig, position: Position | None) -> bool:
    """Return whether the first snapshot has yet to be completed."""
    if position is None:
        return not config.source.is_takeover
    begun = position.recovery.unfinished
    return begun is not None and FIRST in begun.bounds


def _has_cut_over(position: Position) -> bool:
    """Return whether the position can tell an old poller's rows from later ones."""
    coverage = position.coverage
    by_xid = coverage.has_cut_over and inherited_below(position)
    return bool(by_xid or coverage.cutovers)


async def _preview(config: RelayConfig) -> list[str]:
    source, counts = config.source, []
    async with await connect(config.target) as connection:
        if source.already_published:
            counts = await count_rows(connection, source, config.mapping)
        try:
            await refuse_unknown_order(connection, source, config.mapping)
        except UnknownOrder:
            raise
        except WalferryError:  # the table or its grants may not exist yet
            pass
    return list(map(_division, counts))


async def _check_old_poller(
    config: RelayConfig, position: Position | None
) -> list[CheckResult]:
    if not config.source.already_published:
        return []
    if position is None or not _has_cut_over(position):
        return [warning(_NAME, _NO_EFFECT, _REMOVE)]
    since, cutovers = inherited_below(position), position.coverage.cutovers
    async with await connect(config.target) as connection:
        counts = await count_rows(
            connection, config.source, config.mapping, since=since, cutovers=cutovers
        )
    # On another cluster, only their times tell the poller's rows from later ones.
    dated = {cutover.table for cutover in cutovers}
    return [_judge(rows) for rows in counts if since or str(rows.table) in dated]


def _division(rows: PollersRows) -> str:
    return (
        f"{rows.table}: {counted(rows.published, 'row counts', 'rows count')} as"
        f" published; the first start sends the other {rows.unsent:,}, and all new"
        " rows. Stop your poller before it."
    )


def _judge(rows: PollersRows) -> CheckResult:
    if not rows.recent:
        return ok(_NAME, f"no row of {rows.table} was marked since the cutover")
    return failure(
        _NAME,
        f"since the cutover, something wrote {counted(rows.recent, 'row')} of"
        f" {rows.table} matching CDC_ALREADY_PUBLISHED: the old poller has probably"
        " come back, and repeats the relay's events",
        f"stop it for good; then {_REMOVE}, which ends this check",
    )
