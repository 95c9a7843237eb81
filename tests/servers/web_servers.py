"""Receivers as people deploy them, with each server's default settings."""

import asyncio
import grp
import os
import pwd
import shutil
import sys
from contextlib import asynccontextmanager, suppress
lazy from collections.abc import AsyncIterator, Mapping
lazy from pathlib import Path

from cdc.local import PortLease
from cdc.local.ports import LOOPBACK, is_listening
from tests.servers.conda_forge import programs
from tests.waiting import eventually

_NGINX_VERSION = "1.31.1"
_NGINX = """
daemon off;
user {user} {group};
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    scgi_temp_path scgi;
    uwsgi_temp_path uwsgi;
    {limit}
    server {{
        listen {address};
        {locations}
    }}
}}
"""
_LIMIT = """
    limit_req_zone $binary_remote_addr zone=clients:1m rate={per_s}r/s;
    limit_req zone=clients;
    limit_req_status {status};
    error_log limited.log;
"""
_HAPROXY = """
listen receiver
    mode http
    timeout connect 30s
    timeout client 30s
    timeout server 30s
    maxconn 100
    bind {address}
    stick-table type ip size 1k expire 5m store http_req_rate({period_s}s)
    http-request track-sc0 src
    http-request deny deny_status {status} if {{ sc_http_req_rate(0) gt {limit} }}
    server upstream {upstream}
"""


@asynccontextmanager
async def _serving(
    lease: PortLease, folder: Path, *command: str | Path, **variables: str
) -> AsyncIterator[str]:
    """Run a server in a folder, which is also its home; yield its URL."""
    environment = os.environ | variables | {"HOME": str(folder)}
    process = await asyncio.create_subprocess_exec(
        *command, cwd=folder, env=environment
    )
    try:
        await eventually(
            lambda: process.returncode is not None or is_listening(lease.port), 60
        )
        assert process.returncode is None, f"{command} has exited"
        yield f"http://{LOOPBACK}:{lease.port}"
    finally:
        with suppress(ProcessLookupError):
            process.terminate()
        async with asyncio.timeout(60):
            await process.wait()


@asynccontextmanager
async def gunicorn(
    folder: Path, application: str, **variables: str
) -> AsyncIterator[str]:
    """Serve ``module:name`` from a folder, with one synchronous worker."""
    with PortLease() as lease:
        address = f"{LOOPBACK}:{lease.port}"
        command = sys.executable, "-m", "gunicorn", "--bind", address, application
        async with _serving(lease, folder, *command, **variables) as url:
            yield url


@asynccontextmanager
async def uvicorn(
    folder: Path, application: str, **variables: str
) -> AsyncIterator[str]:
    """Serve ``module:name`` from a folder."""
    with PortLease() as lease:
        command = sys.executable, "-m", "uvicorn", f"--port={lease.port}", application
        async with _serving(lease, folder, *command, **variables) as url:
            yield url


@asynccontextmanager
async def nginx(
    folder: Path, upstreams: Mapping[str, str], *, per_s: int = 0, status: int = 503
) -> AsyncIterator[str]:
    """Proxy each path in ``upstreams`` to its URL.

    With ``per_s``, requests above that rate get ``status``; no burst is allowed.
    They are logged in the folder's ``limited.log``.
    """
    program = await asyncio.to_thread(programs, "nginx", _NGINX_VERSION)
    locations = "\n".join(
        f"location {path} {{ proxy_pass {url}; }}" for path, url in upstreams.items()
    )
    with PortLease() as lease:
        config, address = folder / "nginx.conf", f"{LOOPBACK}:{lease.port}"
        config.write_text(
            _NGINX.format(
                address=address,
                limit=_LIMIT.format(per_s=per_s, status=status) if per_s else "",
                locations=locations,
                user=pwd.getpwuid(os.getuid()).pw_name,
                group=grp.getgrgid(os.getgid()).gr_name,
            )
        )
        options = "-p", folder, "-c", config, "-e", "stderr"
        async with _serving(
            lease, folder, program.parent / "sbin/nginx", *options
        ) as url:
            yield url


@asynccontextmanager
async def haproxy(
    folder: Path, upstream: str, *, limit: int, period_s: int, status: int
) -> AsyncIterator[str]:
    """Proxy to a URL, with the usual rate limit, which counts refused requests too."""
    program = shutil.which("haproxy") or shutil.which("/usr/sbin/haproxy")
    assert program, "HAProxy is missing: run tests/servers/install.sh"
    with PortLease() as lease:
        config = folder / "haproxy.cfg"
        config.write_text(
            _HAPROXY.format(
                address=f"{LOOPBACK}:{lease.port}",
                upstream=upstream.removeprefix("http://"),
                limit=limit,
                period_s=period_s,
                status=status,
            )
        )
        async with _serving(
            lease, folder, program, "-db", "-n", "100", "-f", config
        ) as url:
            yield url
