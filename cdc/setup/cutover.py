"""What ``cdc init`` and ``cdc check`` say about ``CDC_ALREADY_PUBLISHED``."""

from typing import Final

from cdc.check_result import failure, ok, warning
from cdc.position.record.recovery import FIRST
from cdc.position.rows_before_takeover import inherited_below
from cdc.relay.leadership import stored_position
from cdc.table.snapshot.condition import BadCondition
from cdc.table.snapshot.old_poller import count_rows
from cdc.wiring import relay_of, sink_of
from walferry_base.errors import WalferryError
from walferry_base.postgres import connect
from walferry_base.text import counted
lazy from cdc.check_result import CheckResult
lazy from cdc.position import Position
lazy from cdc.relay.config import RelayConfig
lazy from cdc.settings import Settings
lazy from cdc.table.snapshot.old_poller import PollersRows

_NAME: Final = "outbox.old_poller"
_REMOVE: Final = "remove CDC_ALREADY_PUBLISHED from the settings"


async def preview_cutover(settings: Settings, *, is_new: bool) -> list[str]:
    """Say what the first start will send; raise SettingsError for a bad condition.

    ``is_new`` decides whether that start is still ahead if the sink cannot be asked.
    """
    config = relay_of(settings)
    try:
        async with sink_of(settings).positions as positions:
            position = await stored_position(positions, config.name)
        is_ahead = _is_ahead(config, position)
    except WalferryError:  # reported by the steps that follow
        is_ahead = is_new
    return list(map(_division, await _count(config))) if is_ahead else []


async def check_cutover(
    config: RelayConfig, position: Position | None
) -> list[CheckResult]:
    """Check the condition before the first start, and the old poller after it."""
    if not config.source.already_published:
        return []
    is_ahead = _is_ahead(config, position)
    since = inherited_below(position)
    if not (is_ahead or (since and position and position.coverage.has_cut_over)):
        return [warning(_NAME, "CDC_ALREADY_PUBLISHED has no effect here", _REMOVE)]
    try:
        counts = await _count(config, since)
    except WalferryError as exc:
        is_bad = isinstance(exc, BadCondition)
        if is_bad and is_ahead:
            return [failure(_NAME, str(exc), exc.hint)]
        remedy = f"if the old poller is gone, {_REMOVE}" if is_bad else exc.hint
        return [warning(_NAME, f"not checked: {exc}", remedy or "try again")]
    if is_ahead:
        return [ok(_NAME, _division(rows)) for rows in counts]
    return list(map(_judge, counts))


def _is_ahead(config: RelayConfig, position: Position | None) -> bool:
    """Return whether the first snapshot has yet to be completed."""
    if position is None:
        return not config.source.is_takeover
    begun = position.recovery.unfinished
    return begun is not None and FIRST in begun.bounds


async def _count(config: RelayConfig, since: int = 0) -> list[PollersRows]:
    async with await connect(config.target) as connection:
        return await count_rows(connection, config.source, config.mapping, since=since)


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
