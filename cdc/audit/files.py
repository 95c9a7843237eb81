"""The audit's local files: incremental state, metrics, and long lists of ids.

An incremental audit stores the relay's *horizon*: the transaction id below which every
event has been published. The next audit starts there, unless the server may have
assigned some of those ids again.
"""

from __future__ import annotations

import hashlib
import json
import os
import tempfile
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from cdc.errors import SettingsError
from cdc.wal import xids
from slots.text import shell_command

if TYPE_CHECKING:
    from collections.abc import Iterator

    from cdc.position import Position

_STATE_VERSION: Final = 1
_INLINE_IDS: Final = 100


def audited_horizon(path: Path, position: Position) -> int | None:
    """Return the xid at which the last incremental audit ended; None to audit all."""
    hint = "name another file with --state, or delete it to audit all rows again"
    try:
        state = json.loads(path.read_bytes())
        if state["version"] != _STATE_VERSION:
            raise ValueError(f"its version is {state['version']}")  # noqa: TRY301
        relay, history, horizon = (
            state["relay"],
            state["history"],
            int(state["horizon"]),
        )
        started_us = position.identity.server_started_us
        if state.get("server_started_us", started_us) != started_us:
            horizon = int(state["horizon_after_restart"])
    except FileNotFoundError:
        return None
    except (OSError, ValueError, KeyError, TypeError) as exc:
        message = f"{path} is not a readable audit state: {exc}"
        raise SettingsError(message, hint=hint) from exc
    if relay != position.name:
        raise SettingsError(f"{path} is the audit state of relay {relay}", hint=hint)
    # After a failover or restore, transaction ids may be reused.
    return horizon if history == _history(position) else None


def save_state(path: Path, position: Position) -> None:
    """Record that every row below a position's horizon is audited."""
    state = {
        "version": _STATE_VERSION,
        "relay": position.name,
        "history": _history(position),
        "horizon": position.coverage.horizon or 0,
        "server_started_us": position.identity.server_started_us,
        "horizon_after_restart": _horizon_after_restart(position),
    }
    replace_file(path, json.dumps(state).encode())


def require_writable(path: Path, option: str) -> None:
    """Raise SettingsError before the audit runs if a file could not be replaced."""
    is_special = path.exists() and not path.is_file()
    if is_special or not os.access(path.resolve().parent, os.W_OK | os.X_OK):
        raise SettingsError(
            f"cannot write {path}",
            hint=f"give {option} a regular file in an existing, writable directory",
        )


def replace_file(path: Path, content: bytes) -> None:
    """Replace a file atomically."""
    target = path.resolve()
    fresh = target.with_name(f".{target.name}.{os.urandom(4).hex()}")
    try:
        with fresh.open("xb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        fresh.replace(target)
    except OSError as exc:
        with suppress(OSError):
            fresh.unlink()
        raise SettingsError(f"cannot write {path}: {exc.strerror}") from exc


def replay_command(ids: Iterator[str], table: str | None) -> str | None:
    """Return the command that publishes exactly these events; None without any."""
    inline = list(islice(ids, _INLINE_IDS + 1))
    if not inline:
        return None
    words = ["cdc", "replay", *(["--table", table] if table else [])]
    if len(inline) > _INLINE_IDS:
        path, inline = _write_ids(chain(inline, ids))
        words += ["--ids-from", str(path)]
    for event_id in inline:
        words += ["--id", event_id]
    return shell_command(*words, "--yes")


def _write_ids(ids: Iterator[str]) -> tuple[Path, list[str]]:
    """Write one id per line to a file; return its path, and the ids left out.

    An id is left out if it is empty, unprintable, or begins or ends with a space.
    """
    unfit, digest = [], hashlib.sha256()
    with tempfile.NamedTemporaryFile(prefix="walferry-missing-", delete=False) as file:
        for event_id in ids:
            if event_id and event_id.isprintable() and event_id == event_id.strip():
                line = f"{event_id}\n".encode()
                file.write(line)
                digest.update(line)
            else:
                unfit.append(event_id)
    # Named by content, so that a cron job does not leave a copy with each run.
    path = Path(file.name)
    with suppress(OSError):
        path = path.replace(
            path.with_name(f"walferry-missing-{digest.hexdigest():.16}")
        )
    return path, unfit


def _history(position: Position) -> str:
    return (
        f"{position.identity.system_id}.{position.identity.timeline}.{position.epoch}"
    )


def _horizon_after_restart(position: Position) -> int:
    """Return the part of the horizon that still holds on a restarted server.

    That server may be a restored volume. A relay with a slot accepts it in the same
    epoch if it has the last event, so any later xid may be assigned again. A polling
    relay accepts it only if it has the poll that the horizon was taken from.
    """
    horizon, last = position.coverage.horizon or 0, position.last_transaction
    if position.polling.poll is not None:
        return horizon
    if last is None:
        return 0
    if xids.precedes(last.xid, horizon):
        return xids.full_at_or_before(last.xid, horizon) + 1
    return horizon
