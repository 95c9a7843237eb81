"""The start-up code that both commands share."""

import subprocess
import sys
from contextlib import suppress

import pytest

LENGTH = 1_000_000

INTERRUPTED = f"""
import signal
from walferry_base.program import buffer_stdout
buffer_stdout()
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.01, 0.01)
print("x" * {LENGTH})
"""


def test_long_output_is_complete_when_python_is_unbuffered() -> None:
    """Containers often disable buffering, and signals interrupt writes to a pipe."""
    process = subprocess.Popen(
        [sys.executable, "-c", INTERRUPTED],
        env={"PYTHONUNBUFFERED": "1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    with process:
        with suppress(subprocess.TimeoutExpired):
            process.wait(0.5)  # nothing reads the pipe yet
        out, _ = process.communicate(timeout=20)
    assert len(out) == LENGTH + 1


CONNECTING = """
import asyncio, uvloop
from walferry_base.program import open_streams
open_streams()
async def connect():
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1")
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    await reader.read()
    writer.close()
    server.close()
    print("done")
uvloop.run(connect())
"""


@pytest.mark.parametrize("closed", ["<&-", "2>&-", "<&- 2>&-"])
def test_closed_standard_stream_is_tolerated(closed: str) -> None:
    """A socket would get its descriptor, and closing that would abort the process."""
    command = f'exec "$0" -c "$1" {closed}'
    done = subprocess.run(
        ["/bin/sh", "-c", command, sys.executable, CONNECTING],
        capture_output=True,
        check=False,
        timeout=20,
    )
    assert (done.returncode, done.stdout) == (0, b"done\n")


def test_prometheus_multiprocess_mode_is_ignored() -> None:
    """A multiprocess application may share its environment with a relay."""
    counting = "import cdc.cli.command, prometheus_client as p; p.Gauge('up', '')"
    subprocess.run(
        [sys.executable, "-c", counting],
        env={"PROMETHEUS_MULTIPROC_DIR": "/nowhere"},
        check=True,
        timeout=20,
    )
