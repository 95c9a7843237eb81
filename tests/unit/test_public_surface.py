"""Every name and call that a release offered still works."""

import subprocess
import sys
from pathlib import Path

import pytest

RELEASED = Path(__file__).parents[1] / "released"
# Each of these is explained in the upgrade notes.
CHANGED = {
    "setting CDC_KAFKA__DELIVERY = 'at_least_once'",
    "setting CDC_OUTBOX__COLUMNS__HEADERS = ''",
    # Only the first release had these.
    *("log event coverage_not_checked", "log event doubt_not_stored"),
    *("log event position_not_told", "log event producer_renewed"),
    *("log event prune_hindered", "log event remark", "log event webhook_left_untold"),
}


def promises(text):
    """Return the parameters of each promise; only callables have any."""
    found = {}
    for line in text.splitlines():
        name, _, rest = (
            line.partition("(") if line.startswith("python") else (line, "", "")
        )
        found[name] = rest.rstrip(")").replace(",", "").split()
    return found


def accepts(old, new):
    """Return whether every call that fits the old parameters fits the new ones."""
    before, now = ([word.rstrip("=") for word in [*words, "*"]] for words in (old, new))
    positional = before[: before.index("*")]
    required = {word for word in new if word[-1] not in "=*"}
    return (
        now[: len(positional)] == positional
        and {*before} <= {*now}
        and required <= {*old}
    )


@pytest.fixture(scope="module")
def current():
    command = [sys.executable, RELEASED / "surface.py"]
    return promises(subprocess.check_output(command, text=True, timeout=120))


@pytest.mark.parametrize(
    "file", sorted(RELEASED.glob("*/surface.txt")), ids=lambda file: file.parent.name
)
def test_public_interface_of_each_earlier_release_is_still_supported(current, file):
    released = promises(file.read_text("utf-8"))

    broken = {
        name
        for name, old in released.items()
        if name not in current or not accepts(old, current[name])
    }

    assert "command cdc run" in released
    assert sorted(broken - CHANGED) == []


@pytest.mark.parametrize(
    ("new", "fits"),
    [
        ("a b= c=", True),
        ("a b", False),
        ("a * b=", False),
        ("a b= * c", False),
        ("b= a", False),
    ],
)
def test_only_compatible_signatures_are_accepted(new, fits):
    assert accepts(["a", "b="], new.split()) is fits
