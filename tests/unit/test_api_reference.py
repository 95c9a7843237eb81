"""The reference of the Python API lists what users are told to import."""

import pkgutil
import re
from pathlib import Path

import griffe

import cdc.embedded
import walferry
import walferry.inbox
from docs.docstring_roles import DocstringRoles

ROOT = Path(__file__).parents[2]


def test_exported_names_and_those_that_the_guides_import_are_listed():
    manual = "".join(page.read_text("utf-8") for page in ROOT.glob("docs/*.md"))
    listed = re.findall(r"(?m)^::: (\S+)", manual)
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
    last_parts = {name.rpartition(".")[2] for name in listed}

    assert [one for one in expected if one.rpartition(".")[2] not in last_parts] == []
    assert all(pkgutil.resolve_name(name) for name in expected)


def test_every_listed_name_can_be_imported():
    listed = re.findall(r"(?m)^::: (\S+)", (ROOT / "docs/api.md").read_text("utf-8"))

    assert listed
    for name in listed:
        pkgutil.resolve_name(name)


def test_roles_become_links_to_the_names_in_scope():
    source = '''
class Inbox:
    def take(self):
        """See :meth:`run`, :class:`~other.Thing` and :func:`unknown`."""

    def run(self): ...
'''
    extensions = griffe.load_extensions(DocstringRoles())

    with griffe.temporary_visited_package(
        "shop", {"__init__.py": source}, extensions=extensions
    ) as package:
        text = package["Inbox.take"].docstring.value

    assert re.findall(r'identifier="(.*?)" optional><code>(.*?)<', text) == [
        ("shop.Inbox.run", "run"),
        ("other.Thing", "Thing"),
        ("unknown", "unknown"),
    ]
    assert ":" not in text
