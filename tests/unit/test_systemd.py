"""The systemd unit fits our commands, settings and exit codes."""

import re
import shlex
from collections import defaultdict
from pathlib import Path

import pytest

from cdc.errors import ExitCode
from cdc.settings import Settings
from cdc.settings.loading import unknown_names

ROOT = Path(__file__).parents[2]
UNIT = ROOT / "deploy" / "systemd" / "walferry.service"


@pytest.fixture
def service() -> dict[str, str]:
    """Return the directives; the values of a repeated one are joined by spaces."""
    section = UNIT.read_text("utf-8").partition("[Service]")[2].partition("\n[")[0]
    values = defaultdict(list)
    for name, value in re.findall(r"(?m)^(\w+)=(.*)", section):
        values[name].append(value)
    return {name: " ".join(parts) for name, parts in values.items()}


def test_only_permanent_failures_prevent_restart(
    service: dict[str, str],
) -> None:
    codes = {int(code) for code in service["RestartPreventExitStatus"].split()}

    assert codes == {ExitCode.USAGE, ExitCode.OPERATOR}


def test_stop_timeout_covers_grace_period(service: dict[str, str]) -> None:
    grace_s = Settings.model_fields["grace_s"].default

    assert int(service["TimeoutStopSec"]) >= 2 * grace_s


def test_unit_starts_without_a_password_file(service: dict[str, str]) -> None:
    """A password command runs if the file holds only a line break."""
    name = service["LoadCredential"].partition(":")[0]

    assert service["SetCredential"] == rf"{name}:\n"


def test_temporary_files_go_to_the_state_directory(service: dict[str, str]) -> None:
    """A dynamic user can write to no other folder on a disk."""
    assert f"TMPDIR=%S/{service['StateDirectory']}" in service["Environment"].split()


def test_documented_command_line_has_the_settings_of_the_unit(
    service: dict[str, str],
) -> None:
    manual = (ROOT / "docs" / "deploy.md").read_text("utf-8").replace("\\\n", "")
    (line,) = re.findall(r"(?m)^sudo systemd-run .*", manual)
    *options, program, _command = shlex.split(line)
    name, _, file = service["LoadCredential"].partition(":")
    settings = " ".join(re.findall(r"\bCDC_\S+", service["Environment"]))

    assert dict(one.split("=", 1) for one in options if "=" in one) == {
        "WorkingDirectory": service["WorkingDirectory"],
        "EnvironmentFile": service["EnvironmentFile"],
        "Environment": settings.replace(f"%d/{name}", file),
    }
    assert program == service["ExecStart"].split()[0]


def test_unit_names_existing_settings() -> None:
    assert unknown_names(re.findall(r"\bCDC_\w+", UNIT.read_text("utf-8"))) == []
