"""What a container does to our processes, reproduced without a container engine."""

import asyncio
import json
import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from walferry_base.endpoint import Endpoint

DOCKERFILE = Path(__file__).parents[2] / "Dockerfile"
AS_PID_1 = ["unshare", "--user", "--map-root-user", "--pid", "--kill-child"]
LIMIT_S = 60


@pytest.mark.parametrize("command", [("cdc", "init", "--yes"), ("slots", "list")])
def test_command_stops_on_sigterm_as_pid_1(command, tmp_path):
    if sys.platform != "linux" or subprocess.call([*AS_PID_1, "true"]):
        pytest.skip("this host does not allow PID namespaces")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(LIMIT_S)
        dsn = (
            f"postgresql://a@127.0.0.1:{silent.getsockname()[1]}/a?connect_timeout=600"
        )
        settings = {"CDC_POSTGRES__DSN": dsn, "CDC_SINK": "jsonl"}
        with subprocess.Popen(
            [*AS_PID_1, Path(sys.executable).with_name(command[0]), *command[1:]],
            env=settings | {"PATH": os.environ["PATH"], "CDC_JSONL__PATH": "events"},
            cwd=tmp_path,
        ) as parent:
            try:
                with silent.accept()[0]:
                    task = Path(f"/proc/{parent.pid}/task/{parent.pid}")
                    os.kill(int((task / "children").read_text()), signal.SIGTERM)

                    assert parent.wait(LIMIT_S) == 128 + signal.SIGTERM
            finally:
                parent.kill()


async def health_check(listen: str, proxy: str) -> int:
    (command,) = re.findall(r"(?m)^HEALTHCHECK .* CMD (.*)$", DOCKERFILE.read_text())
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, *json.loads(command)[1:]),
        env={"CDC_HTTP__LISTEN": listen, "http_proxy": proxy, "HTTP_PROXY": proxy},
    )
    return await asyncio.wait_for(process.wait(), LIMIT_S)


@pytest.mark.parametrize("host", ["0.0.0.0", "127.0.0.1", ""])  # noqa: S104 - only dialled
async def test_health_check_ignores_the_proxy(host):
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        closed = refusing.getsockname()[1]
        proxy = f"http://127.0.0.1:{closed}"
        async with Endpoint(
            "127.0.0.1:0",
            registry=CollectorRegistry(),
            ready=lambda: (False, ""),
            status=dict,
            page=dict,
        ) as endpoint:
            assert await health_check(f"{host}:{endpoint.address[1]}", proxy) == 0
        assert await health_check(f"{host}:{closed}", proxy) == 1
