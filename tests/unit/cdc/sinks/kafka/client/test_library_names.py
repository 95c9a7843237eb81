"""The undocumented names of aiokafka that the Kafka sink uses still exist.

This module does not import the sink, so that it runs even if a name is gone.
"""

import ast
import inspect
from importlib import import_module
from importlib.metadata import version
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[6]
CLIENT = ROOT / "cdc/sinks/kafka/client"
DOCUMENTED = {"aiokafka", "aiokafka.admin", "aiokafka.errors", "aiokafka.structs"}
GONE = f"cdc/sinks/kafka/client/ uses names that aiokafka {version('aiokafka')} lacks"


def imports_in(folder):
    """Yield the file, module and name of each import from aiokafka."""
    for path in sorted(folder.rglob("*.py")):
        text = path.read_text("utf-8")
        for node in ast.walk(ast.parse(text)) if "aiokafka" in text else ():
            if isinstance(node, ast.ImportFrom) and node.module.startswith("aiokafka"):
                yield from ((path, node.module, one.name) for one in node.names)


def exists(module, name):
    try:
        return hasattr(import_module(module), name) or bool(
            import_module(f"{module}.{name}")
        )
    except ImportError:
        return False


def private_attributes(path):
    """Return the private attributes that a module reads, but does not define."""
    nodes = list(ast.walk(ast.parse(path.read_text("utf-8"))))
    used = [one for one in nodes if isinstance(one, ast.Attribute)]
    own = {one.name for one in nodes if hasattr(one, "body") and hasattr(one, "name")}
    own |= {
        one.attr
        for one in used
        if isinstance(one.ctx, ast.Store) and ast.unparse(one.value) == "self"
    }
    names = {one.attr for one in used} - own
    return {name for name in names if name[0] == "_" and not name.endswith("__")}


def test_imported_names_exist():
    imports = list(imports_in(ROOT / "cdc"))
    missing = [
        f"{module}.{name} ({path.name})"
        for path, module, name in imports
        if not exists(module, name)
    ]

    assert imports
    assert missing == [], GONE


def test_only_the_client_imports_undocumented_names():
    elsewhere = [
        f"{module}.{name} ({path.relative_to(ROOT)})"
        for path, module, name in imports_in(ROOT / "cdc")
        if path.parent != CLIENT and (module not in DOCUMENTED or name == "codec")
    ]

    assert elsewhere == [], "import them from cdc.sinks.kafka.client.requests"


@pytest.mark.parametrize("module", ["connections.py", "produce_request.py"])
async def test_private_attributes_exist(module):
    client = import_module("aiokafka.client").AIOKafkaClient()
    connection = import_module("aiokafka.conn").AIOKafkaConnection("unused", 0)
    used = private_attributes(CLIENT / module)

    assert used
    assert used - {*dir(client), *dir(client.cluster), *dir(connection)} == set(), GONE


@pytest.mark.parametrize(
    ("owner", "method", "caller"),
    [
        ("client.AIOKafkaClient", "_metadata_update", "client.AIOKafkaClient"),
        ("client.AIOKafkaClient", "ready", "client.AIOKafkaClient"),
        ("protocol.api.Request", "prepare", "conn.AIOKafkaConnection"),
        (
            "protocol.api.RequestStruct",
            "build_request_header",
            "conn.AIOKafkaConnection",
        ),
        (
            "protocol.api.RequestStruct",
            "parse_response_header",
            "conn.AIOKafkaConnection",
        ),
    ],
)
def test_overridden_methods_are_still_called(owner, method, caller):
    """After a rename, the library would silently run its own method instead of ours."""

    def find(path):
        module, _, name = path.rpartition(".")
        return getattr(import_module(f"aiokafka.{module}"), name)

    assert hasattr(find(owner), method), GONE
    assert f".{method}(" in inspect.getsource(find(caller)), GONE


def test_attributes_that_the_client_assigns_are_still_read():
    """A rename would not fail our assignment, but the library would not see it."""
    source = inspect.getsource(import_module("aiokafka.client").AIOKafkaClient.close)

    assert "self._sync_task" in source, GONE
