"""What a user installs: the wheel, and the container files.

No container engine is used. The Dockerfile and compose file are only linted.
"""

import os
import platform
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest

from cdc.demo.writer import Workload

ROOT = Path(__file__).parents[2]
HAS_HADOLINT = sys.platform == "linux" and platform.machine() == "x86_64"
INSTALL_TIMEOUT_S = 240


def run(*command: str | Path, cwd: Path = ROOT) -> subprocess.CompletedProcess[str]:
    # Ignore the developer's own settings.
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("CDC_", "PYTHON"))
    }
    return subprocess.run(
        [str(word) for word in command],
        cwd=cwd,
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=INSTALL_TIMEOUT_S,
        check=False,
    )


def checked(*command: str | Path, cwd: Path = ROOT) -> str:
    done = run(*command, cwd=cwd)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("wheel")
    checked(
        *(sys.executable, "-m", "pip", "wheel", "--quiet"),
        *("--disable-pip-version-check", "--no-deps", "--wheel-dir", folder, ROOT),
    )
    (built,) = folder.glob("walferry-*.whl")
    return built


def test_wheel_contains_exactly_the_packages(wheel: Path) -> None:
    """It has the type marker, SQL, runbook and licence, but no tests or caches."""
    with zipfile.ZipFile(wheel) as archive:
        names = set(archive.namelist())
    ours = {
        str(file.relative_to(ROOT))
        for package in ("cdc", "slots", "walferry", "walferry_base")
        for file in (ROOT / package).rglob("*")
        if file.is_file()
        and "__pycache__" not in file.parts
        # Another Python may have built its extensions in this checkout too.
        and (file.suffix != ".so" or file.name.endswith(EXTENSION_SUFFIXES[0]))
    }

    packed = {name for name in names if ".dist-info/" not in name}
    assert packed == ours | {"walferry_base/runbook.md"}
    assert {"cdc/py.typed", "slots/py.typed", "walferry/py.typed"} <= packed
    assert any(name.endswith("/licenses/LICENSE") for name in names)


@pytest.fixture
def programs(wheel: Path, tmp_path: Path) -> Path:
    """The ``bin`` folder of a new environment that has nothing but the wheel."""
    checked(sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv")
    programs = tmp_path / "venv" / "bin"
    install = (sys.executable, "-m", "pip", "--python", programs / "python", "install")
    checked(*install, "--quiet", "--disable-pip-version-check", "--no-index", wheel)
    return programs


@pytest.mark.compiled
def test_release_checks_a_wheels_core_without_any_dependency(programs: Path) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    name, *arguments = project["tool"]["cibuildwheel"]["test-command"].split()
    command = programs / name, *(one.format(project=ROOT) for one in arguments)

    checked(*command, cwd=programs)
    next(programs.parent.rglob("_frames.*.so")).unlink()

    assert "_frames" in run(*command, cwd=programs).stderr


def test_base_install_has_no_dependencies_and_cli_names_extra(
    programs: Path, tmp_path: Path
) -> None:
    checked(programs / "python", "-c", "from walferry import emit", cwd=tmp_path)
    for command in ("cdc", "slots"):
        refused = run(programs / command, "--help", cwd=tmp_path)
        assert refused.returncode == 3
        assert refused.stderr == (
            f"{command}: typer is not installed: pip install 'walferry[relay]'\n"
        )


def test_installed_wheel_runs_the_demo(wheel: Path, tmp_path: Path) -> None:
    """It is installed into a new environment, away from the checkout."""
    checked(sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv")
    programs = tmp_path / "venv" / "bin"
    checked(
        *(sys.executable, "-m", "pip", "--python", programs / "python", "install"),
        *("--quiet", "--disable-pip-version-check", "--no-compile"),
        *(
            "--no-warn-conflicts",
            "-c",
            ROOT / "constraints.txt",
            f"{wheel}[demo-jsonl]",
        ),
    )

    version = wheel.name.split("-")[1]
    assert checked(programs / "cdc", "--version", cwd=tmp_path) == (
        f"walferry {version}\n"
    )
    assert "watch" in checked(programs / "slots", "--help", cwd=tmp_path)
    section = checked(programs / "cdc", "runbook", "WalferrySlotLost", cwd=tmp_path)
    assert section.startswith("## The slot or the server has changed\n")
    assert "`WalferrySlotLost`" in section
    closing = checked(programs / "cdc", "demo", "--sink", "jsonl", cwd=tmp_path)
    last = closing.splitlines()[-1]
    events = Workload().events
    assert last.startswith(
        f"demo: {events} events committed, {events} acknowledged, 0 missing,"
        " 0 duplicated"
    )
    refused = run(programs / "cdc", "demo", "--sink", "redis", cwd=tmp_path)
    assert refused.returncode == 3
    assert "walferry[demo-redis]" in refused.stderr


def test_compose_file_is_valid() -> None:
    if shutil.which("docker-compose"):
        compose = ["docker-compose"]
    elif shutil.which("docker") and run("docker", "compose", "version").stdout:
        compose = ["docker", "compose"]
    else:
        pytest.fail(
            "docker-compose is missing: apt-get install --no-install-recommends"
            " docker-compose",
            pytrace=False,
        )

    resolved = checked(*compose, "config")
    with_rabbitmq = checked(*compose, "--profile", "rabbitmq", "config")

    for service in ("postgres", "kafka", "init", "relay"):
        assert re.search(rf"^  {service}:$", resolved, re.MULTILINE)
    for service in ("rabbitmq", "init-rabbitmq", "relay-to-rabbitmq"):
        assert re.search(rf"^  {service}:$", with_rabbitmq, re.MULTILINE)


@pytest.mark.skipif(not HAS_HADOLINT, reason="hadolint's wheel is for Linux on x86-64")
@pytest.mark.parametrize("file", ["Dockerfile", "deploy/postgres-wal2json.Dockerfile"])
def test_dockerfile_passes_linter(file: str) -> None:
    hadolint = Path(sys.executable).with_name("hadolint")

    assert checked(hadolint, ROOT / file) == ""
