"""Replays the commands of the Dockerfile and of the manual's derived image.

No container engine is used: a temporary folder stands in for /opt, and this Python for
the base image's. That image has a newer glibc than this machine may have, so one test
checks that every dependency has a wheel for it, and the other builds orjson's wheel.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
GLIBC_OF_TRIXIE = 41


def pip(*arguments):
    """Run pip with the project's pins."""
    command = [sys.executable, "-m", "pip", *arguments, "-c", "constraints.txt"]
    done = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=600, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def example(page, language, containing):
    text = (ROOT / "docs" / page).read_text("utf-8")
    blocks = re.findall(rf"(?ms)^```{language}\n(.*?)^```", text)
    (block,) = (one for one in blocks if containing in one)
    return block


class Image:
    def __init__(self, folder):
        self._opt, self._work = folder / "opt", folder / "work"
        self._work.mkdir()
        # Like the base image, this has a pip that is not the relay's.
        subprocess.run([sys.executable, "-m", "venv", folder / "base"], check=True)
        pip("wheel", "--no-deps", "-w", folder / "wheels", "orjson")
        self._variables = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("CDC_", "PYTHON", "VIRTUAL_ENV"))
        } | {
            "PATH": f"{folder}/base/bin:{os.defpath}",
            "PIP_FIND_LINKS": f"{folder}/wheels",
        }

    def build(self, dockerfile, context):
        text = dockerfile.replace("\\\n", "").replace("/opt/", f"{self._opt}/")
        for instruction, rest in re.findall(
            r"(?m)^(COPY|ENV|RUN) (?!--from)(.*)", text
        ):
            if instruction == "COPY":
                *sources, target = rest.split()
                self._copy([context / one for one in sources], self._work / target)
            elif instruction == "ENV":
                pairs = rest.replace("$PATH", self._variables["PATH"]).split()
                self._variables |= dict(one.split("=") for one in pairs)
            elif not rest.startswith("apt-get"):
                self.run(rest, self._work)

    def _copy(self, sources, target):
        target.mkdir(parents=True, exist_ok=True)
        for source in sources:
            if source.is_dir():
                built = shutil.ignore_patterns("__pycache__", "*.so")
                shutil.copytree(source, target, ignore=built, dirs_exist_ok=True)
            else:
                shutil.copy(source, target)

    def run(self, command, folder):
        done = subprocess.run(
            ["/bin/sh", "-c", command],
            cwd=folder,
            env=self._variables,
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
def test_base_image_has_a_wheel_of_every_dependency(machine, tmp_path):
    dockerfile = (ROOT / "Dockerfile").read_text("utf-8")
    assert set(re.findall(r"(?m)^FROM \S+-(\w+)", dockerfile)) == {"trixie"}
    (project,) = re.findall(r'"(\.\[[\w,]+\])"', dockerfile)
    platforms = [
        f"--platform=manylinux_2_{minor}_{machine}"
        for minor in range(17, GLIBC_OF_TRIXIE + 1)
    ]

    built = tmp_path / "built"
    pip(
        "wheel", "--no-deps", "-w", built, *re.findall(r"--no-binary=(\w+)", dockerfile)
    )
    assert all(one.name.endswith("-none-any.whl") for one in built.iterdir())

    wheels_only = "--only-binary=:all:", "--find-links", built
    pip("download", *wheels_only, *platforms, "-d", tmp_path, project)

    assert list(tmp_path.glob(f"orjson-*{machine}*.whl"))


@pytest.mark.timeout(900)
def test_relay_in_the_derived_image_loads_the_msk_token_provider(tmp_path):
    image, context = Image(tmp_path), tmp_path / "context"
    context.mkdir()
    (context / "msk_iam.py").write_text(example("kafka.md", "python", "MSKAuth"))
    (tmp_path / "cdc.toml").write_text(example("kafka.md", "toml", "msk_iam"))

    image.build((ROOT / "Dockerfile").read_text("utf-8"), ROOT)
    image.build(example("deploy.md", "dockerfile", "FROM"), context)

    # Creating the sink imports the token provider, but neither calls it nor connects.
    create = (
        "from cdc.settings import load_settings; from cdc.wiring import sink_of;"
        " sink_of(load_settings()); import aws_msk_iam_sasl_signer as s; print(s)"
    )
    assert f"{tmp_path}/opt/walferry/" in image.run(f"python -c '{create}'", tmp_path)
    image.run("pip check && cdc --version", tmp_path)
