"""A Patroni cluster of two members in synchronous mode, with etcd, on loopback."""

import json
import signal
from contextlib import ExitStack, closing, suppress

import httpx
import psutil

from cdc.local import LocalPostgres, PortLease
from cdc.local.downloads import cached
from cdc.local.processes import Program, run
from tests.install import new_environment
from tests.servers.conda_forge import programs
from tests.servers.kubernetes import ETCD_VERSION

PATRONI_VERSION = "4.1.6"
MEMBERS = "db1", "db2"
_DYNAMIC = {
    "loop_wait": 1,
    "ttl": 60,
    "retry_timeout": 20,
    "synchronous_mode": True,
    "postgresql": {"parameters": {"wal_level": "logical", "fsync": "off"}},
}


def _patroni_programs():
    def install(folder):
        # Patroni runs as Postgres' account, which may be unable to read our Python.
        python = programs("python", "3.15") / "python3"
        packages = f"patroni[etcd3]=={PATRONI_VERSION}", "psycopg[binary]"
        new_environment(folder, python, *packages)

    return cached(f"patroni-{PATRONI_VERSION}", install) / "bin"


def _answers(port, path):
    with suppress(httpx.TransportError):
        url = f"http://127.0.0.1:{port}{path}"
        return httpx.get(url, timeout=5, trust_env=False).status_code == 200
    return False


class Patroni:
    """Starts on entry, with the first member as the primary. All methods block."""

    def __enter__(self):
        with ExitStack() as stack:
            self._stack = stack
            # It is never started, and only lends its programs, account and folder.
            self.postgres = self._stack.enter_context(closing(LocalPostgres("18")))
            self._programs, self._folder = _patroni_programs(), self.postgres.folder
            self._ports = {name: self._port() for name in MEMBERS}
            self._apis = {name: self._port() for name in MEMBERS}
            self._etcd, self._members = self._start_etcd(), {}
            for name in MEMBERS:
                self.start_member(name)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_exc):
        self._stack.close()

    def dsn(self, dbname="postgres", member=None):
        """Return the connection string of a member, or of whichever is the primary."""
        ports = [self._ports[member]] if member else self._ports.values()
        hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
        wanted = "any" if member else "read-write"
        return f"postgresql://postgres@{hosts}/{dbname}?target_session_attrs={wanted}"

    def control(self, *arguments):
        """Run ``patronictl`` without its confirmation prompt."""
        command = [str(self._programs / "patronictl"), "-c", f"{MEMBERS[0]}.yml"]
        return run([*command, *arguments, "--force"], cwd=self._folder)

    def has_role(self, member, role):
        """Return whether a member is the ``primary``, or a ``synchronous`` standby."""
        return _answers(self._apis[member], f"/{role}")

    def _port(self):
        return self._stack.enter_context(PortLease()).port

    def _start_etcd(self):
        port = self._port()
        client, peer = (f"http://127.0.0.1:{one}" for one in (port, self._port()))
        etcd = Program(
            [
                str(programs("etcd", ETCD_VERSION) / "etcd"),
                f"--initial-cluster=default={peer}",
                f"--listen-client-urls={client}",
                f"--advertise-client-urls={client}",
                f"--listen-peer-urls={peer}",
                f"--initial-advertise-peer-urls={peer}",
            ],
            log=self._folder / "etcd.log",
            cwd=self._folder,
        )
        self._stack.callback(etcd.kill)
        etcd.wait_ready(lambda: _answers(port, "/health"), 60)
        return port

    def start_member(self, name):
        """Start a member, and wait until it has its initial role."""
        api, address = (f"127.0.0.1:{one[name]}" for one in (self._apis, self._ports))
        settings = {
            "scope": "shop",
            "name": name,
            "etcd3": {"host": f"127.0.0.1:{self._etcd}"},
            "restapi": {"listen": api, "connect_address": api},
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "dcs": _DYNAMIC,
                "initdb": [{"encoding": "UTF8"}, {"locale": "C"}, "no-sync"],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "bin_dir": str(self.postgres._programs),
                "data_dir": str(self._folder / name),
                "pgpass": str(self._folder / f"{name}.pgpass"),
                "parameters": {"unix_socket_directories": str(self._folder)},
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "replicator"},
                },
                "basebackup": {"checkpoint": "fast"},
                "pg_hba": [
                    f"host {database} all 127.0.0.1/32 trust"
                    for database in ("all", "replication")
                ],
            },
        }
        (self._folder / f"{name}.yml").write_text(json.dumps(settings))
        member = Program(
            [str(self._programs / "patroni"), f"{name}.yml"],
            log=self._folder / f"{name}.log",
            cwd=self._folder,
            account=self.postgres._account,
            end_signal=signal.SIGTERM,
        )
        self._members[name] = member
        self._stack.callback(self.kill_member, name)
        role = "primary" if name == MEMBERS[0] else "synchronous"
        member.wait_ready(lambda: self.has_role(name, role), 120)

    def kill_member(self, name):
        """Kill Patroni, and then its Postgres, which is not its child."""
        if name not in self._members:
            return
        self._members.pop(name).kill()
        with suppress(FileNotFoundError, psutil.NoSuchProcess):
            lock = (self._folder / name / "postmaster.pid").read_text()
            postmaster = psutil.Process(int(lock.split()[0]))
            postmaster.send_signal(signal.SIGQUIT)
            psutil.wait_procs([postmaster], timeout=10)
