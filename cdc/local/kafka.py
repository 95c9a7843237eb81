"""Starts an Apache Kafka: one node, broker and controller in one (KRaft)."""

from __future__ import annotations

import base64
import secrets
import signal
from typing import TYPE_CHECKING, Self

from cdc.local import cleanup
from cdc.local.kafka_jars import DEFAULT_KAFKA_VERSION, JarProvider, kafka_jars
from cdc.local.ports import LOOPBACK, PortLease, is_listening
from cdc.local.processes import Program, run

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from cdc.local.postgres_binaries import Progress

PLAIN = "PLAIN"
CONTROLLER = "CONTROLLER"
# One node cannot replicate, and partitions of internal topics cost start-up time.
_DEFAULTS: Mapping[str, str] = {
    "process.roles": "broker,controller",
    "node.id": "1",
    "listener.security.protocol.map": f"{PLAIN}:PLAINTEXT,{CONTROLLER}:PLAINTEXT",
    "controller.listener.names": CONTROLLER,
    "inter.broker.listener.name": PLAIN,
    "offsets.topic.replication.factor": "1",
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.replication.factor": "1",
    "transaction.state.log.min.isr": "1",
    "transaction.state.log.num.partitions": "1",
    "share.coordinator.state.topic.replication.factor": "1",
    "share.coordinator.state.topic.min.isr": "1",
    "share.coordinator.state.topic.num.partitions": "1",
    "group.initial.rebalance.delay.ms": "0",
    "auto.create.topics.enable": "false",
    # A killed broker may not register again before its old session has run out; with
    # the stock 9 s a restart takes 12 s.
    "broker.session.timeout.ms": "3000",
    "broker.heartbeat.interval.ms": "500",
}
_JVM = ("-Xms128m", "-Xmx512m", "-XX:+UseSerialGC", "-XX:-UsePerfData")
_LOGGING = (
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
    "-Dorg.slf4j.simpleLogger.showDateTime=true",
    "-Dorg.slf4j.simpleLogger.dateTimeFormat=HH:mm:ss.SSS",
)
_READY_DEADLINE_S = 60.0
_STOP_DEADLINE_S = 30.0
# Since 4.0 a single controller starts a quorum that can grow; 3.9 names its voters.
_FIRST_GROWING_QUORUM = 4


class LocalKafka:
    """An Apache Kafka on loopback whose data lives as long as this object.

    Args:
        version: of Apache Kafka, "4.4.0" or "3.9.1" for instance.
        properties: for server.properties; they win over ours.
        provider: where Java and the jars come from (``kafka_jars``).
        progress: called with what is being fetched and started.

    Attributes:
        jvm_options: heap and collector; small and quick to start by default.

    """

    jvm_options: Sequence[str] = _JVM

    def __init__(
        self,
        version: str = DEFAULT_KAFKA_VERSION,
        *,
        properties: Mapping[str, str] | None = None,
        provider: JarProvider | None = None,
        progress: Progress | None = None,
    ) -> None:
        self.version = version
        self._properties = dict(properties or {})
        self._format_options: Sequence[str] = ()
        self._progress = progress or (lambda _text: None)
        self._jars = kafka_jars(version, provider, self._progress)
        self._leases = {name: PortLease() for name in (PLAIN, CONTROLLER)}
        self._program: Program | None = None
        self.folder = cleanup.make_folder(f"kafka-{version}")
        self.log = self.folder / "server.log"
        self._configuration = self.folder / "server.properties"

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    @property
    def bootstrap_servers(self) -> str:
        """Where clients begin."""
        return f"{LOOPBACK}:{self.port()}"

    @property
    def is_running(self) -> bool:
        """Whether the broker's process is there."""
        return self._program is not None and self._program.is_running()

    def port(self, listener: str = PLAIN) -> int:
        """Return the port that the broker itself listens on."""
        return self._leases[listener].port

    def start(self) -> None:
        """Start the broker, on the first call with fresh data, and wait until ready."""
        if self.is_running:
            return
        self._progress(f"starting Kafka {self.version} on port {self.port()}")
        if not self._configuration.exists():
            self._format()
        self._program = Program(
            [
                *self._jars.command(self._options(), "kafka.Kafka"),
                str(self._configuration),
            ],
            log=self.log,
            cwd=self.folder,
        )
        self._program.wait_ready(self._is_ready, _READY_DEADLINE_S)

    def stop(self) -> None:
        """Stop the broker the orderly way and keep its data."""
        if self._program is not None:
            self._program.send(signal.SIGTERM)
            self._program.wait_end(_STOP_DEADLINE_S)
        self._program = None

    def kill(self) -> None:
        """End the broker with SIGKILL and keep its data."""
        if self._program is not None:
            self._program.kill()
        self._program = None

    def close(self) -> None:
        """End the broker, remove its data and give up its ports."""
        try:
            # Its data is going to be removed: an orderly stop would write for nobody.
            self.kill()
        finally:
            cleanup.remove_folder(self.folder)
            for lease in self._leases.values():
                lease.release()

    def _options(self) -> list[str]:
        """Return the JVM's options; what it unpacks stays in a folder of ours."""
        folder = self.folder / "jvm"
        folder.mkdir(exist_ok=True)
        return [
            *self.jvm_options,
            *_LOGGING,
            f"-Djava.io.tmpdir={folder}",
            f"-Dorg.xerial.snappy.tempdir={folder}",
        ]

    def _format(self) -> None:
        """Write the configuration, and format the data folder for a new cluster."""
        controller = f"{LOOPBACK}:{self.port(CONTROLLER)}"
        quorum, options = self._quorum(controller)
        properties = {
            **_DEFAULTS,
            "listeners": f"{PLAIN}://{LOOPBACK}:{self.port()},{CONTROLLER}://{controller}",
            "advertised.listeners": f"{PLAIN}://{LOOPBACK}:{self.port()}",
            "log.dirs": str(self.folder / "data"),
            **quorum,
        }
        text = "".join(
            f"{name}={_escaped(value)}\n"
            for name, value in (properties | self._properties).items()
        )
        draft = self.folder / "draft.properties"
        draft.touch(mode=0o600)  # it may hold passwords
        draft.write_text(text, encoding="ascii")
        tool = self._jars.command(_LOGGING, "kafka.tools.StorageTool")
        options = [*options, *self._format_options]
        run([*tool, "format", "-c", str(draft), *options], cwd=self.folder)
        draft.rename(self._configuration)

    def _quorum(self, controller: str) -> tuple[dict[str, str], list[str]]:
        """Return the properties and format options of a cluster of this node alone."""
        options = ["-t", _cluster_id()]
        if int(self.version.split(".")[0]) < _FIRST_GROWING_QUORUM:
            return {"controller.quorum.voters": f"1@{controller}"}, options
        properties = {"controller.quorum.bootstrap.servers": controller}
        return properties, [*options, "--standalone"]

    def _is_ready(self) -> bool:
        return all(is_listening(lease.port) for lease in self._leases.values())


def _escaped(value: str) -> str:
    """Write a value as java.util.Properties reads it."""
    return value.replace("\\", "\\\\").replace("\n", "\\n")


def _cluster_id() -> str:
    """Return a new cluster's identifier: 16 bytes as Kafka writes them.

    The first byte is fixed: a random one makes one identifier in 64 begin with a dash,
    which the tool takes for an option.
    """
    return base64.urlsafe_b64encode(b"W" + secrets.token_bytes(15)).decode().rstrip("=")
