"""A source is one folder and one name in the list of sources."""

import ast
from pathlib import Path

import pytest

import cdc
from cdc.setting_types.source_names import SourceName
from cdc.settings import Settings
from cdc.sources.registry import source_of

ROOT = Path(cdc.__file__).parent
MAY_IMPORT = {
    # The switch between two particular sources.
    "sources/switch.py": {"slot", "polling"},
    "sources/switch_cutoff.py": {"polling"},
    # Polling's connection and lock work for every role, and through a pooler.
    "sources/destroy.py": {"polling"},
    "sources/pause.py": {"polling"},
    # Finds out which of the two sources an application's relay was set up with.
    "embedded/first_start.py": {"polling"},
    # The `relay` fixture always polls, so that tests need no `wal_level = logical`.
    "testing/pytest.py": {"polling"},
    # `cdc resnapshot`, and remedies for states that only a slot can be in.
    "cli/replay.py": {"slot"},
    "cli/resnapshot.py": {"slot"},
    "sources/recover.py": {"slot"},
}


def test_every_source_folder_is_listed():
    folders = {path.parent.name for path in ROOT.glob("sources/*/__init__.py")}

    assert folders == set(SourceName)


@pytest.mark.parametrize("name", SourceName)
def test_listed_name_selects_the_source_in_its_folder(name):
    source = source_of(Settings(source=name.value))

    assert type(source).__module__ == f"cdc.sources.{name}.kind"


def test_modules_outside_a_source_do_not_import_from_its_folder():
    offenders = []
    for path in ROOT.rglob("*.py"):
        module = path.relative_to(ROOT).as_posix()
        offenders += [
            f"{module} imports {imported}"
            for imported in imports_of(path)
            for name in set(SourceName) - MAY_IMPORT.get(module, set())
            if f"{imported}.".startswith(f"cdc.sources.{name}.")
            and not module.startswith(f"sources/{name}/")
        ]

    assert offenders == []


def imports_of(path):
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Import):
            yield from (one.name for one in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{one.name}" for one in node.names)
