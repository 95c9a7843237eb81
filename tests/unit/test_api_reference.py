"""The reference of the Python API lists what users are told to import."""

import builtins
import collections.abc
import pkgutil
import re
import typing
import uuid

import griffe

import cdc.embedded
import walferry
import walferry.inbox
from docs.api_reference import ENTRY, PAGES, ROOT, load_modules, with_entries
from tests.guides import blocks

OF_OTHER_LIBRARIES = {"CollectorRegistry", "MetaData", "Metric", "PathLike", "Table"}
ANY_BY_NATURE = ["json", "outbox_connection"]
LISTED = ENTRY.findall("".join(page.read_text("utf-8") for page in PAGES))


def test_exported_names_and_those_that_the_guides_import_are_listed():
    manual = "".join(page.read_text("utf-8") for page in ROOT.glob("docs/*.md"))
    imports = re.findall(r"(?m)^from (walferry[\w.]*) import (\w+(?:, \w+)*)", manual)
    public = [
        (module.__name__, ", ".join(module.__all__))
        for module in (walferry, walferry.inbox, cdc.embedded)
    ]
    expected = {
        f"{module}.{name}"
        for module, names in imports + public
        for name in names.split(", ")
    }
    # An object that has two public names is listed under one of them.
    last_parts = {name.rpartition(".")[2] for name in LISTED}

    assert [one for one in expected if one.rpartition(".")[2] not in last_parts] == []
    assert all(pkgutil.resolve_name(name) for name in expected)


def test_every_listed_name_can_be_imported():
    assert LISTED
    for name in LISTED:
        pkgutil.resolve_name(name)


def test_reference_is_up_to_date():
    modules = load_modules()

    for page in (path.read_text("utf-8") for path in PAGES):
        assert page == with_entries(page, modules), "run `make docs`"


def test_signatures_for_services_say_what_they_return_in_known_types():
    code = "".join(blocks("docs/api.md", "python"))
    known = {name.rpartition(".")[2] for name in LISTED}
    known.update(*map(dir, (builtins, collections.abc, typing, uuid)))
    named = set(re.findall(r"(?<![\w.'])[A-Z]\w*[a-z]\w*(?![\w.'])", code))

    assert named - known == OF_OTHER_LIBRARIES
    assert re.findall(r"(?s)def (\w+)\([^`>]*?-> Any\n", code) == ANY_BY_NATURE


def test_entry_is_rewritten_with_the_signature_arguments_and_documented_members():
    source = '''
from typing import overload

LIMIT = 5
type Many[T] = list[T] | None

class Till:
    """Takes money, as :meth:`~shop.Till.pay` says.

    Args:
        name: such as ``north``.
    """

    def __init__(self, name: str, *, limit: int = LIMIT): ...

    async def pay(self, *coins: int, tip: bool = False) -> None:
        """Pay."""

    @overload
    def count(self, till: Remote, coins: Many[int]) -> Awaitable[int]: ...

    @overload
    def count(self, till: Local, coins: Many[int]) -> int: ...

    def count(self, till: Any, coins: Many[Any]) -> Any:
        """Count.

        Returns:
            ``0`` until :meth:`pay` is called.
        """

    def undocumented(self): ...

    def _private(self):
        """Hidden."""
'''
    page = (
        "## Shop\n\n### `shop.Till`\n\nstale\n\n#### `Till.gone`\n\n## Next\n\nKept.\n"
    )

    with griffe.temporary_visited_package("shop", {"__init__.py": source}) as shop:
        written = with_entries(page, shop.modules_collection)

    assert written.split("\n\n") == [
        "## Shop",
        "### `shop.Till`",
        "```python\nTill(name: str, *, limit: int = 5)\n```",
        "Takes money, as `pay` says.",
        "Parameters:",
        "- `name`: such as `north`.",
        "#### `Till.pay`",
        "```python\nasync def pay(*coins: int, tip: bool = False) -> None\n```",
        "Pay.",
        "#### `Till.count`",
        "```python\ndef count(till: Any, coins: list[int] | None) -> int\n```",
        "Count.",
        "Returns: `0` until `pay` is called.",
        "## Next",
        "Kept.\n",
    ]
