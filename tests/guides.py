"""Reads the manual's examples, and compares what it shows with real output."""

import re
import shlex
import textwrap

from docs.lists import ROOT
from tests.relays.process import program

_VARIABLE = re.compile(
    r" *(?:\S+, pid"  # a host name
    r"|\b[0-9a-f]{8}-[0-9a-f-]{27}\b"  # a UUID
    r"|\b[0-9A-F]+/[0-9A-F]+\b|\b[0-9A-F]{16}\b"  # an LSN
    r"|\d(?:[\d.]|,\d)*(?: (?:bytes|[kMG]?B)\b)?)"  # a number or a size
)


def blocks(page, language):
    """Return a page's code blocks in one language."""
    return re.findall(rf"(?s)```{language}\n(.*?)```", (ROOT / page).read_text("utf-8"))


def section(page, heading):
    """Return the text under a heading, up to the next one of any level."""
    text = (ROOT / page).read_text("utf-8")
    _, found, rest = text.partition(f"# {heading}\n")
    assert found, f"{page} has no heading {heading!r}"
    return re.split(r"(?m)^##+ ", rest)[0]


def shell_blocks(page, heading):
    """Return the blocks of commands under a heading."""
    found = re.findall(r"(?s)```(?:sh|console)\n(.*?) *```", section(page, heading))
    return [textwrap.dedent(block) for block in found]


def first_consumer(ending_with=None):
    """Return the inbox guide's first program.

    ``ending_with`` is a part of another ``with`` block on that page, to use instead.
    """
    first, *others = blocks("docs/inbox.md", "python")
    if ending_with is None:
        return first
    (ending,) = (
        block for block in others if block.startswith("with") and ending_with in block
    )
    return first[: first.index("with pool")] + ending


def concurrent_consumer():
    """Return the inbox guide's first program, with the ending for slow handlers."""
    return first_consumer(ending_with="concurrency=")


def is_shown(printed, shown):
    """Return whether real output is what the manual shows.

    Numbers, ids and host names may differ, and ``...`` at the end of a line omits text.
    """
    parts = (_VARIABLE.sub("#", part) for part in re.split(r" *\.\.\.\n", shown))
    pattern = ".*".join(map(re.escape, parts))
    return re.fullmatch(pattern, _VARIABLE.sub("#", printed), re.DOTALL) is not None


async def assert_prints(relay, block, names=None):
    """Run the command of a console block, and return its output.

    ``names`` maps what the test has named uniquely to the manual's names.
    """
    command, _, shown = block.partition("\n")
    _, name, *arguments = shlex.split(command)
    _, printed, errors = await program(f"{name}.cli", arguments, relay.settings())
    source = relay.source
    names = {source.slot: "walferry", source.database: "shop"} | (names or {})
    for ours, theirs in names.items():
        printed = printed.replace(ours, theirs)
    assert is_shown(printed, shown), printed + errors
    return printed
