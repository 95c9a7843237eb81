"""A Kubernetes control plane on loopback: etcd, the API server and its controllers.

It has no nodes, so pods are created and admitted, but stay pending.
"""

import contextlib
import json
import os
import secrets
import subprocess
from typing import Self
lazy from pathlib import Path

from cdc.local.ports import LOOPBACK, PortLease, is_listening
from cdc.local.processes import Program
from tests.servers.certificates import make_certificate
from tests.servers.conda_forge import programs

VERSION, ETCD_VERSION = "1.34.3", "3.4.16"
_CONTROLLERS = "deployment,replicaset,job,disruption,serviceaccount,garbagecollector"
_READY_DEADLINE_S = 120


class ControlPlane:
    """Started on entry. Clients get ``kubeconfig``, which knows only this server."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._stack = contextlib.ExitStack()
        self.kubeconfig = folder / "kubeconfig"

    def __enter__(self) -> Self:
        try:
            self._start_api_server(self._start_etcd())
            self._start(
                programs("kubernetes-server", VERSION) / "kube-controller-manager",
                f"--kubeconfig={self.kubeconfig}",
                f"--controllers={_CONTROLLERS}",
                "--leader-elect=false",
                "--secure-port=0",
            )
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(self, *_exc: object) -> None:
        self._stack.close()

    def shell(self, command: str, stdin: str = "") -> str:
        """Run a command line in which ``kubectl`` talks to this server."""
        done = self._shell(command, stdin)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def _shell(self, command: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["/bin/sh", "-c", command],
            input=stdin,
            env={
                "PATH": str(programs("kubernetes-client", VERSION)),
                "HOME": str(self._folder),
                "KUBECONFIG": str(self.kubeconfig),
            },
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    def _start_etcd(self) -> str:
        port = self._port()
        clients, peers = (f"http://{LOOPBACK}:{one}" for one in (port, self._port()))
        self._start(
            programs("etcd", ETCD_VERSION) / "etcd",
            f"--listen-client-urls={clients}",
            f"--advertise-client-urls={clients}",
            f"--listen-peer-urls={peers}",
            f"--initial-advertise-peer-urls={peers}",
            f"--initial-cluster=default={peers}",
        ).wait_ready(lambda: is_listening(port), _READY_DEADLINE_S)
        return clients

    def _start_api_server(self, etcd: str) -> None:
        port, token = self._port(), secrets.token_hex()
        certificate = make_certificate(self._folder).ca_file
        key, tokens = certificate.with_suffix(".key"), self._folder / "tokens.csv"
        tokens.write_text(f"{token},admin,admin,system:masters\n")
        cluster = {
            "server": f"https://{LOOPBACK}:{port}",
            "certificate-authority": os.fspath(certificate),
        }
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [
                {"name": "test", "context": {"cluster": "test", "user": "test"}}
            ],
            "current-context": "test",
        }
        self.kubeconfig.write_text(json.dumps(config))
        self.kubeconfig.chmod(0o600)
        self._start(
            programs("kubernetes-server", VERSION) / "kube-apiserver",
            f"--etcd-servers={etcd}",
            f"--bind-address={LOOPBACK}",
            f"--advertise-address={LOOPBACK}",
            f"--secure-port={port}",
            f"--tls-cert-file={certificate}",
            f"--tls-private-key-file={key}",
            f"--token-auth-file={tokens}",
            f"--service-account-key-file={certificate}",
            f"--service-account-signing-key-file={key}",
            f"--service-account-issuer=https://{LOOPBACK}",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--endpoint-reconciler-type=none",
            "--authorization-mode=RBAC",
        ).wait_ready(
            lambda: (
                is_listening(port)
                and self._shell("kubectl get --raw /readyz").returncode == 0
            ),
            _READY_DEADLINE_S,
        )

    def _port(self) -> int:
        return self._stack.enter_context(PortLease()).port

    def _start(self, program: Path, *arguments: str) -> Program:
        log = self._folder / f"{program.name}.log"
        started = Program([str(program), *arguments], log=log, cwd=self._folder)
        self._stack.callback(started.kill)
        return started
