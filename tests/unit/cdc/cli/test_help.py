"""`cdc --help` is a complete overview."""

import re

import typer.main
from typer.testing import CliRunner

from cdc.cli.command import app


def test_each_command_is_listed_once_with_its_whole_summary_on_one_line():
    printed = CliRunner().invoke(app, ["--help"], terminal_width=78).output
    commands = typer.main.get_command(app).commands

    listed = re.findall(r"^  ([a-z][a-z-]+)  +(.+)$", printed, re.MULTILINE)

    assert sorted(listed) == sorted(
        (name, command.help.splitlines()[0]) for name, command in commands.items()
    )
