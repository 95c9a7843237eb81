"""The demo's servers: a Postgres, and a broker for the sink; both on loopback."""

from __future__ import annotations

import signal
from contextlib import ExitStack, contextmanager, suppress
from shlex import quote
from typing import TYPE_CHECKING, Final, NamedTuple

from cdc.errors import SettingsError
from cdc.local import LocalKafka, LocalPostgres, LocalRabbitmq
from cdc.sinks import BUILT_IN

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_SETTINGS: Final = {
    "slot": {"max_slot_wal_keep_size": "1GB"},
    "polling": {"wal_level": "replica"},
}


class Addresses(NamedTuple):
    """Where the servers are; ``broker`` is empty where the sink needs none."""

    postgres: str
    broker: str


@contextmanager
def demo_servers(
    sink: str, say: Callable[[str], None], source: str = "slot"
) -> Iterator[Addresses]:
    """Run the servers until the end of the block, and remove their data.

    Raises:
        SettingsError: the sink or the source is unknown.
        RequirementMissing: a server can neither be found nor fetched.

    """
    if sink not in BUILT_IN:
        known = ", ".join(sorted(BUILT_IN))
        raise SettingsError(f"--sink: {sink!r} is not one of {known}")
    if source not in _SETTINGS:
        raise SettingsError(
            f"--source: {source!r} is not one of {', '.join(_SETTINGS)}"
        )
    with ExitStack() as servers:
        say("starting Postgres 18")
        postgres = servers.enter_context(
            LocalPostgres("18", settings=_SETTINGS[source], progress=say)
        )
        broker = ""
        if sink == "kafka":
            say("starting Kafka")
            kafka = servers.enter_context(LocalKafka(progress=say))
            broker = kafka.bootstrap_servers
        elif sink == "rabbitmq":
            say("starting RabbitMQ")
            broker = servers.enter_context(LocalRabbitmq()).url
        yield Addresses(postgres.dsn(), broker)


def keep_servers(sink: str, say: Callable[[str], None], source: str = "slot") -> None:
    """Run the servers until Ctrl-C; print the relay's settings for them."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt), demo_servers(sink, say, source) as addresses:
        say("Ctrl-C stops them and deletes their data. In another terminal, run:")
        for name, value in _variables(sink, source, addresses).items():
            print(f"export {name}={quote(value)}", flush=True)  # noqa: T201 - to copy
        while True:
            signal.pause()


def _variables(sink: str, source: str, addresses: Addresses) -> dict[str, str]:
    shared = {"CDC_POSTGRES__DSN": addresses.postgres, "CDC_SINK": sink}
    if source != "slot":
        shared["CDC_SOURCE"] = source
    if sink == "kafka":
        return shared | {"CDC_KAFKA__BOOTSTRAP_SERVERS": addresses.broker}
    if sink == "rabbitmq":
        return shared | {"CDC_RABBITMQ__URL": addresses.broker}
    return shared
