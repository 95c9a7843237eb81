"""Options and output that several commands share."""

from datetime import UTC, datetime, timedelta

import pytest
import typer
from structlog.testing import capture_logs

from cdc.cli import app as cdc
from cdc.cli.output import progress_bar
from cdc.cli.time_options import age_to_time
from cdc.recovery.progress import Progress
from slots.cli import app as slots


def option_names(command):
    yield from (option.opts for option in command.params)
    for inner in getattr(command, "commands", {}).values():
        yield from option_names(inner)


@pytest.mark.parametrize("app", [cdc, slots])
def test_every_yes_has_its_short_form(app):
    names = option_names(typer.main.get_command(app))

    assert {tuple(one) for one in names if "--yes" in one} == {("--yes", "-y")}


def test_age_in_weeks_is_not_taken_for_an_event_id():
    age = datetime.now(UTC) - datetime.fromisoformat(age_to_time("2w"))

    assert round(age / timedelta(days=1)) == 14


@pytest.mark.parametrize("command", ["replay", "resnapshot"])
def test_progress_is_logged_under_the_commands_name(command):
    with capture_logs() as lines, progress_bar(command) as on_progress:
        on_progress(Progress(total=1, rows=1))

    assert [line["event"] for line in lines] == [command]
