"""A NATS cluster, and blocking calls to JetStream's API."""

import asyncio
import contextlib
import os
import shlex
import signal
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

from cdc.local import LocalNats
from cdc.local.downloads import cached
from cdc.local.processes import run
from tests.servers.certificates import make_certificate
from walferry.jetstream.access import Access
from walferry.jetstream.connection import Connection
from walferry.jetstream.errors import ApiError, NatsError

_DEADLINE_S = 120
_CLI_VERSION = "0.5.0"


def api(url, name, body=None, *, timeout_s=10, **access):
    """Call JetStream's API and wait for the answer, with or without an event loop."""

    async def call():
        async with await Connection.open(Access(url, **access)) as connection:
            return await connection.api(name, body, timeout_s=timeout_s)

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, call()).result()


def tool_folder():
    """Return the folder of NATS's own tool. Its first build takes minutes."""

    def build(folder):
        module = f"github.com/nats-io/natscli/nats@v{_CLI_VERSION}"
        run(
            ["go", "install", module],
            environment={"GOBIN": str(folder), "CGO_ENABLED": "0"},
        )

    return cached(f"natscli-{_CLI_VERSION}", build)


def run_as_printed(url, command):
    """Run a command of NATS's own tool, and confirm."""
    with tempfile.TemporaryDirectory() as home:
        own = {
            "PATH": f"{tool_folder()}{os.pathsep}{os.defpath}",
            "HOME": home,
            "NATS_URL": url,
        }
        subprocess.run(
            [*shlex.split(command), "--force"], env=own, check=True, timeout=60
        )


def tls_config(folder, extra=""):
    """Create ca.crt and a server's certificate, and return the server's TLS block."""
    make_certificate(folder, "ca")
    make_certificate(folder, "server", issuer="ca")
    return (
        f'tls {{ cert_file: "{folder}/server.crt", key_file: "{folder}/server.key"\n'
        f'ca_file: "{folder}/ca.crt"\n{extra} }}'
    )


def _until(what, attempt):
    """Repeat ``attempt`` through elections, until it returns a true value."""
    deadline, error = time.monotonic() + _DEADLINE_S, None
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
        except (NatsError, OSError) as exc:
            if isinstance(exc, ApiError) and exc.status == 404:
                raise
            error = exc
        time.sleep(0.05)
    raise AssertionError(f"{what} within {_DEADLINE_S} s; last error: {error}")


class NatsCluster:
    """Three servers. Every method blocks, so call it in a thread beside other tasks.

    The arguments are those of ``LocalNats``. ``leader()`` and ``elect()`` need a
    cluster without a login.
    """

    def __init__(self, config="", *, size=3, **options):
        self.nodes = [LocalNats(config, **options) for _ in range(size)]
        self._frozen = set()
        for node in self.nodes:
            node.peers = [other for other in self.nodes if other is not node]

    def __enter__(self):
        try:
            self.heal()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_exc):
        self.close()

    @property
    def url(self):
        """The URL of all servers."""
        return ",".join(node.url for node in self.nodes)

    def close(self):
        with contextlib.ExitStack() as stack:
            for node in self.nodes:
                stack.callback(node.close)

    def kill(self, node):
        node.kill()
        self._frozen.discard(node)

    def restart(self, node):
        """Kill the server if it runs, and start it. It may not have caught up yet."""
        self.kill(node)
        node.start()

    def freeze(self, node):
        self._frozen.add(node)
        node.send(signal.SIGSTOP)

    def thaw(self, node):
        node.send(signal.SIGCONT)
        self._frozen.discard(node)

    def heal(self):
        """Thaw or start every server, and wait until all have caught up."""
        for node in self.nodes:
            self.thaw(node)
            node.start()
        _until("the cluster did not form", self._is_whole)

    def leader(self, stream, consumer=None):
        """Return the server that leads a stream or consumer, once one does."""
        name = _request("INFO", stream, consumer)

        def find():
            leader = self._api(name).get("cluster", {}).get("leader")
            return next((one for one in self._live() if one.name == leader), None)

        return _until(f"{name} named no leader", find)

    def elect(self, stream, consumer=None):
        """Make the leader of a stream or consumer step down; return the next one."""
        name = _request("LEADER.STEPDOWN", stream, consumer)
        _until(f"{name} did not succeed", lambda: self._api(name)["success"])
        return self.leader(stream, consumer)

    def _live(self):
        return [one for one in self.nodes if one.is_running and one not in self._frozen]

    def _api(self, name):
        return api(",".join(node.url for node in self._live()), name, timeout_s=2)

    def _is_whole(self):
        if any(node.monitor("healthz")["status"] != "ok" for node in self.nodes):
            return False
        for node in self.nodes:
            view = node.monitor("jsz").get("meta_cluster", {})
            if view.get("leader") == node.name:  # only the leader knows who is current
                ready = [one for one in view.get("replicas", ()) if one["current"]]
                return len(ready) == len(self.nodes) - 1
        return False


def _request(verb, stream, consumer):
    if consumer is None:
        return f"STREAM.{verb}.{stream}"
    return f"CONSUMER.{verb}.{stream}.{consumer}"
