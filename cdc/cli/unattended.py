"""Confirmation for commands that also run from cron."""

from __future__ import annotations

import sys

from cdc.cli.startup import ask
from slots.program import echo


def ask_or_warn(question: str, *, yes: bool) -> None:
    """Ask the user to confirm an action, unless ``--yes`` was given.

    If standard input is not a terminal, print a warning and proceed without asking.
    """
    if not yes and not sys.stdin.isatty():
        warn("no terminal, so this runs without confirmation; --yes silences this")
    ask(question, yes=yes)


def warn(text: str) -> None:
    """Print a warning on standard error."""
    echo(f"cdc: warning: {text}", err=True)
