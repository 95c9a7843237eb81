"""A missing dependency is reported with the command that installs it."""

import importlib.util
lazy from pathlib import Path

import pytest

from cdc.errors import RequirementMissing
from cdc.local import LocalKafka, LocalPostgres


def test_unknown_postgres_version_lists_the_known_ones() -> None:
    with pytest.raises(RequirementMissing, match="Postgres 9") as caught:
        LocalPostgres("9")
    assert caught.value.hint == "use one of 14, 15, 16, 17, 18, 19"


def test_missing_npm_is_reported(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("WALFERRY_CACHE", str(tmp_path / "cache"))
    with pytest.raises(RequirementMissing) as caught:
        LocalPostgres("17")
    assert caught.value.hint == "apt-get install npm"


@pytest.mark.parametrize("server", [LocalPostgres, LocalKafka])
def test_missing_extra_is_reported(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    server: type[LocalPostgres | LocalKafka],
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(importlib.util, "find_spec", lambda _name: None)
    with pytest.raises(RequirementMissing) as caught:
        server()
    assert caught.value.hint == "pip install 'walferry[demo]'"
