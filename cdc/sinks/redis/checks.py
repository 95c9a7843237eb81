"""The Redis sink's part of ``cdc check``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from cdc.check_result import failure, ok, warning
from cdc.errors import CdcError
from cdc.sinks.redis.barrier import FSYNC_DELAY_S, Barrier
from cdc.sinks.redis.connection import connect, error_of
from slots.text import counted

if TYPE_CHECKING:
    from collections.abc import Sequence

    from cdc.check_result import CheckResult
    from cdc.sinks.redis.connection import Connection
    from cdc.sinks.redis.keys import Keys
    from cdc.sinks.redis.server import Durability, Server
    from cdc.sinks.redis.settings import RedisSettings

_MAY_RUN: Final = "#!lua flags=no-writes\nreturn redis.acl_check_cmd(unpack(ARGV))"


async def check_server(
    settings: RedisSettings, keys: Keys, topics: Sequence[str]
) -> list[CheckResult]:
    """Check the server, and that these streams can be appended to. Writes nothing."""
    found, name = [], "redis.server"
    try:
        async with connect(settings) as connection:
            barrier = Barrier(connection, settings)
            server = await barrier.probe()
            found += [
                ok(name, f"{connection.where} answers ({server.product})"),
                check_durability(server, barrier.durability),
                _check_memory(server, settings.max_memory_percent),
            ]
            name = "redis.keys"
            await _require_access(connection, "SADD", keys.streams, "")
            found += [await _check_stream(connection, topic) for topic in topics]
    except CdcError as exc:
        found.append(failure(name, str(exc), exc.hint))
    return found


def check_durability(server: Server, durability: Durability) -> CheckResult:
    """Describe what the relay waits for before it confirms events."""
    name, (disk, replicas) = "redis.durability", durability
    if replicas > server.online_replicas:
        return warning(
            name,
            f"{server.where} has {counted(server.online_replicas, 'online replica')},"
            f" and the position is stored only with {replicas}",
            "start the replicas, or lower CDC_REDIS__MIN_REPLICAS",
        )
    waits = {
        "an fsync": disk == "fsync",
        f"{FSYNC_DELAY_S:g} s, since the server cannot confirm an fsync": disk
        == "delay",
        counted(replicas, "replica"): replicas,
    }
    if awaited := [what for what, is_awaited in waits.items() if is_awaited]:
        return ok(name, f"the position waits for {', and for '.join(awaited)}")
    return warning(
        name,
        f"events are confirmed once {server.where} has them in memory: if it crashes,"
        " the relay reports their loss but cannot resend them",
        "set appendonly yes and appendfsync everysec in Redis, and leave"
        " CDC_REDIS__WAIT_FOR_AOF at true",
    )


def _check_memory(server: Server, percent: int) -> CheckResult:
    name, most = "redis.memory", server.number("maxmemory")
    if not most:
        return warning(
            name,
            f"{server.where} has no maxmemory, so the relay cannot pause before the"
            " machine runs out of memory",
            "set maxmemory in Redis, with maxmemory-policy noeviction",
        )
    used = server.number("used_memory") * 100 // most
    detail = f"{used} % of maxmemory is used; the relay pauses at {percent} %"
    if used < percent:
        return ok(name, detail)
    return warning(name, detail, "lower CDC_REDIS__KEEP_S, or raise maxmemory")


async def _check_stream(connection: Connection, topic: str) -> CheckResult:
    await _require_access(connection, "XADD", topic, "*", "id", "")
    kind = (await connection.ask("TYPE", topic)).decode()
    if kind in ("none", "stream"):
        return ok("redis.keys", f"stream {topic} may be written")
    return failure(
        "redis.keys",
        f"key {topic} holds a {kind}, not a stream",
        "rename or delete it, or change CDC_OUTBOX__TOPIC",
    )


async def _require_access(connection: Connection, *command: str) -> None:
    if not await connection.ask("EVAL", _MAY_RUN, 0, *command):
        raise error_of(connection.where, f"NOPERM for {command[0]} {command[1]}")
