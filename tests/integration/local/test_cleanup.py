"""Local servers stop when the process that started them exits, however it exits."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any
lazy from collections.abc import Iterator

import pytest

from cdc.local.ports import is_listening
from tests.waiting import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.kafka]

STARTER = """
import json, sys
from cdc.local import LocalKafka, LocalPostgres
postgres, kafka = LocalPostgres("18"), LocalKafka()
postgres.start()
kafka.start()
print(json.dumps({
    "ports": [postgres.port, kafka.port()],
    "folders": [str(postgres.folder), str(kafka.folder)],
}), flush=True)
sys.stdin.read()
sys.exit("no orderly stop, an exception perhaps")
"""


@pytest.fixture
def starter() -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        [sys.executable, "-c", STARTER],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        yield process
        process.kill()


def started(process: subprocess.Popen[str]) -> dict[str, Any]:
    assert process.stdout is not None
    facts: dict[str, Any] = json.loads(process.stdout.readline())
    assert all(is_listening(port) for port in facts["ports"])
    assert all(Path(folder).is_dir() for folder in facts["folders"])
    return facts


def nothing_is_left(facts: dict[str, Any]) -> bool:
    return not any(is_listening(port) for port in facts["ports"]) and not any(
        Path(folder).exists() for folder in facts["folders"]
    )


async def test_killed_process_group_leaves_nothing_behind(
    starter: subprocess.Popen[str],
) -> None:
    facts = started(starter)
    os.killpg(starter.pid, signal.SIGKILL)
    await eventually(lambda: nothing_is_left(facts), 15, what="all is cleared up")


def test_exit_without_close_waits_for_cleanup(
    starter: subprocess.Popen[str],
) -> None:
    facts = started(starter)
    assert starter.stdin is not None
    starter.stdin.close()
    starter.wait(30)
    assert nothing_is_left(facts)
