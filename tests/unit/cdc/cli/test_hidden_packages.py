"""A project's own package ``cdc`` or ``slots`` is named as the cause."""

import os
import subprocess
import sys

import pytest

RUN_RELAY = """
from django.conf import settings
settings.configure()
from walferry.django.management.commands.runrelay import Command
Command().run_from_argv(["manage.py", "runrelay"])
"""


@pytest.mark.parametrize(
    ("own", "program"),
    [
        ("slots/__init__.py", "import cdc.cli"),
        ("slots.py", "import cdc.embedded"),
        ("cdc/__init__.py", RUN_RELAY),
    ],
    ids=["command", "embedded", "django"],
)
def test_error_names_the_package_that_hides_ours(tmp_path, own, program):
    (tmp_path / own).parent.mkdir(exist_ok=True)
    (tmp_path / own).touch()

    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=tmp_path,
        env={name: os.environ[name] for name in os.environ.keys() & {"PYTHONPATH"}},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )

    assert done.returncode
    assert f"{tmp_path / own.partition('/')[0]} hides" in done.stderr
    assert "pip install" not in done.stderr
