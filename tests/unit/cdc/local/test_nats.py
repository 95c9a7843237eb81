"""Where the local NATS server's program comes from."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from cdc.errors import RequirementMissing
from cdc.local.nats import _installed


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Put a shell script on a PATH that is otherwise empty."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("WALFERRY_CACHE", str(tmp_path / "cache"))

    def write(name, script):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
        return str(tmp_path / name)

    return write


def test_recent_server_on_the_path_is_used(install):
    program = install("nats-server", "echo nats-server: v2.14.0")

    assert _installed() == program


def test_go_builds_it_once_in_place_of_an_old_one(install, tmp_path):
    install("nats-server", "echo nats-server: v2.9.10")
    install("go", 'echo "$1" >>"$0.log"; : >"$GOBIN/nats-server"')

    with ThreadPoolExecutor() as workers:
        (program,) = set(workers.map(lambda _: _installed(), range(4)))

    assert program.startswith(str(tmp_path / "cache"))
    assert (tmp_path / "go.log").read_text() == "install\n"


@pytest.mark.parametrize("has_broken_go", [False, True])
def test_without_either_the_remedy_names_both(install, has_broken_go):
    if has_broken_go:
        install("go", "exit 1")

    with pytest.raises(RequirementMissing) as raised:
        _installed()

    assert "nats-server 2.14" in raised.value.hint
    assert "Go" in raised.value.hint
