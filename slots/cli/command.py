"""The command line: arguments in, exit code out.

An error is one line on stderr that names the remedy. Exit codes: 0 done, 1 it could not
be done, 2 usage; ``slots check`` has its own, those of monitoring plugins.
"""

from __future__ import annotations

import contextlib
import sys
from typing import TYPE_CHECKING

import typer

from slots.program import echo

# Help lists the commands in this order.
# isort: off
from slots.cli import show, check, watch, change  # noqa: F401

# isort: on
from slots.cli.options import UsageMistake, app
from slots.errors import SlotError
from slots.program import buffer_stdout, debugging, open_streams, usage_error
from slots.redaction import print_exception, redacted

if TYPE_CHECKING:
    from collections.abc import Sequence

__all__ = ["app", "main", "run"]

FAILED = 1
USAGE = 2


def main() -> None:
    """Run the command; the only place where an error becomes an exit code."""
    sys.excepthook = print_exception
    open_streams()
    buffer_stdout()
    sys.exit(run(sys.argv[1:]))


def run(arguments: Sequence[str]) -> int:
    """Run the command; return its exit code."""
    debugging["on"] = False
    try:
        code = app(args=list(arguments) or ["--help"], standalone_mode=False)
        return code if isinstance(code, int) else 0
    except BrokenPipeError:
        return FAILED
    except typer.Abort:
        sys.stderr.write("slots: nothing was done\n")
        return FAILED
    except Exception as exc:
        if debugging["on"]:
            raise
        text, code = _in_words(exc)
    if list(arguments[:1]) == [check.COMMAND]:
        echo(f"{check.TITLE} UNKNOWN - {text}")
        return check.UNKNOWN
    with contextlib.suppress(BrokenPipeError):
        echo(f"slots: {text}", err=True)
    return code


def _in_words(exc: Exception) -> tuple[str, int]:
    """Say in one line what is wrong, without secrets; return the exit code, too."""
    text, code = usage_error(exc), USAGE
    if isinstance(exc, SlotError):
        text = f"{exc}; {exc.hint}" if exc.hint else str(exc)
        code = USAGE if isinstance(exc, UsageMistake) else FAILED
    elif text is None:
        # Its own text stays away: nobody has looked whether it holds a secret.
        text = (
            f"internal error: {type(exc).__name__}; `slots --debug ...` shows the"
            " traceback"
        )
        code = FAILED
    return redacted(" ".join(text.split())), code
