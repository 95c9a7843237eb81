import multiprocessing
import os
import time
from pathlib import Path

import pytest

from cdc.local.downloads import cache_folder, cached


@pytest.fixture(autouse=True)
def cache(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    monkeypatch.setenv("WALFERRY_CACHE", str(tmp_path / "cache"))
    return tmp_path / "cache"


def test_cache_entry_is_built_once(cache: Path) -> None:
    made = []

    def make(folder: Path) -> None:
        made.append(folder)
        (folder / "jar").write_text("whole")

    first, second = cached("thing-1", make), cached("thing-1", make)

    assert first == second == cache / "thing-1"
    assert (first / "jar").read_text() == "whole"
    assert len(made) == 1


def test_partial_download_is_not_cached(cache: Path) -> None:
    def break_off(folder: Path) -> None:
        (folder / "jar").write_text("ha")
        raise ConnectionError

    with pytest.raises(ConnectionError):
        cached("thing-1", break_off)
    assert not list(cache.glob("thing-1*/*"))

    def make(folder: Path) -> None:
        (folder / "jar").write_text("whole")

    assert (cached("thing-1", make) / "jar").read_text() == "whole"


def test_leftovers_of_killed_process_are_removed(cache: Path) -> None:
    left = cache / "thing-1.part-abc"
    left.mkdir(parents=True)
    (left / "jar").write_text("ha")

    cached("thing-1", lambda folder: (folder / "jar").touch())

    assert not left.exists()


def _fetch(log: str) -> None:
    def make(folder: Path) -> None:
        with Path(log).open("a") as file:
            file.write(f"{os.getpid()}\n")
        time.sleep(0.2)  # the download; the others arrive meanwhile
        (folder / "jar").touch()

    cached("thing-1", make)


def test_concurrent_processes_build_an_entry_once(tmp_path: Path) -> None:
    log = str(tmp_path / "log")
    context = multiprocessing.get_context("spawn")
    processes = [context.Process(target=_fetch, args=(log,)) for _ in range(3)]
    for process in processes:
        process.start()
    for process in processes:
        process.join(30)

    assert [process.exitcode for process in processes] == [0, 0, 0]
    assert len(Path(log).read_text().splitlines()) == 1


def test_default_cache_is_outside_the_checkout(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.delenv("WALFERRY_CACHE")
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setenv("HOME", str(tmp_path))

    monkeypatch.setenv("XDG_CACHE_HOME", "/elsewhere")
    assert cache_folder() == Path("/elsewhere/walferry")
    monkeypatch.delenv("XDG_CACHE_HOME")
    assert cache_folder() == tmp_path / ".cache" / "walferry"


def test_cache_is_under_var_cache_when_running_as_root(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("WALFERRY_CACHE")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert cache_folder() == Path("/var/cache/walferry")
