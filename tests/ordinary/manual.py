"""Reads procedures and settings from docs/failover.md, so that tests run its text."""

import re
from pathlib import Path

_PAGE = Path(__file__).parents[2] / "docs" / "failover.md"


def section(heading):
    """Return the text from a heading to the next one."""
    parts = re.split(r"^#+ (.+)\n", _PAGE.read_text(), flags=re.MULTILINE)
    return parts[parts.index(heading) + 1]


def commands(text):
    """Return the commands that a text tells its reader to run."""
    inline = re.findall(r"[Rr]un `((?:cdc|slots) [^`]+)`", text)
    return inline + re.findall(r"^(?:cdc|slots) .+", text, flags=re.MULTILINE)


def steps(heading):
    """Return the commands of each numbered step of a procedure."""
    found = re.findall(r"^\d+\. .+(?:\n +.+)*", section(heading), flags=re.MULTILINE)
    return [commands(step) for step in found]


def setting(heading, name):
    """Return the value that a code block gives to a setting."""
    (value,) = re.findall(rf"^{name} ?= ?'?(\w+)", section(heading), flags=re.MULTILINE)
    return value
