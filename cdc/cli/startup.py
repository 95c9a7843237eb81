"""What the commands share: options, settings, log, event loop.

Whatever is heavy is imported inside, here too: ``cdc --help`` has to be quick.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeAlias

import typer

from cdc.errors import SettingsError
from slots.program import debugging, echo
from slots.text import printable, shell_command

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence

    from cdc.settings import Settings

Json: TypeAlias = Annotated[bool, typer.Option("--json", help="Print JSON.")]
Yes: TypeAlias = Annotated[
    bool, typer.Option("--yes", help="Do not ask for confirmation.")
]
DryRun: TypeAlias = Annotated[
    bool, typer.Option("--dry-run", help="Only count; change nothing.")
]

_CYCLE_THRESHOLDS: Final = (20_000, 20, 50)
"""Some 3,000 rows are made between two looks; Python's own is 700, less than 100."""


def print_warning(text: str) -> None:
    """Print a warning on stderr."""
    echo(f"cdc: warning: {text}", err=True)


def settings_in_force(warn: Callable[[str], None] = print_warning) -> Settings:
    """Read all settings, and report what is probably a mistake."""
    from cdc.settings.loading import read_given, validated

    given = read_given()
    for text in given.warnings:
        warn(text)
    return validated(given.values)


def set_up_logs_of(settings: Settings, *, only_errors: bool = False) -> None:
    """Set up the log; only errors for commands whose answer is on stdout."""
    from cdc.app.logs import set_up_logs
    from cdc.wiring import relay_name

    quiet = only_errors and not debugging["on"]
    set_up_logs(settings, name=relay_name(settings), only_errors=quiet)


def look_for_cycles_rarely() -> None:
    """Have Python's cycle collector leave alone what lives as long as the process.

    Of what a row becomes nothing is in a cycle, yet looking through it, and through all
    modules again and again, took a sixth of the CPU of a catch-up. For a process that
    is one relay, and no other.
    """
    import gc

    gc.freeze()
    gc.set_threshold(*_CYCLE_THRESHOLDS)


def parse_time(text: str, option: str) -> float:
    """Return the seconds of an option; raise SettingsError, which names it."""
    from slots.state.limits import parse_seconds

    try:
        return parse_seconds(text)
    except ValueError as exc:
        raise SettingsError(f"{option}: {exc}") from None


def run_to_end(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a command's work in a loop of its own."""
    import asyncio

    try:
        import uvloop
    except ImportError:  # there is none for this platform
        return asyncio.run(coroutine)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(coroutine)


def ask(question: str, *, yes: bool) -> None:
    """Ask on a terminal; elsewhere the command itself is the answer."""
    if not yes and sys.stdin.isatty():
        typer.confirm(printable(question), abort=True)


def confirm(question: str, *, yes: bool) -> None:
    """Ask before something that cannot be taken back.

    Without a terminal only --yes will do. Raises SettingsError, which has the command.
    """
    if not yes and not sys.stdin.isatty():
        command = shell_command("cdc", *sys.argv[1:], "--yes")
        raise SettingsError(
            f"not confirmed: {question.rstrip('?')}",
            hint=f"without a terminal, pass --yes: {command}",
        )
    ask(question, yes=yes)


def choose(subject: str, choices: Sequence[str]) -> str:
    """Ask for one of the choices, by number or by name."""
    numbered = {str(number): one for number, one in enumerate(choices, 1)}
    listed = ", ".join(
        f"[{number}] {one or 'none'}" for number, one in numbered.items()
    )
    answers = numbered | {one or "none": one for one in choices}
    while True:
        answer = typer.prompt(printable(f"{subject}? {listed}"), err=True).strip()
        if answer in answers:
            return answers[answer]
