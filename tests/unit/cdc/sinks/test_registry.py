"""A built-in sink is one folder and one name in the registry."""

import ast
import subprocess
import sys
from pathlib import Path

import cdc
from cdc.demo.sinks import DEMO_SINKS
from cdc.sinks import BUILT_IN

ROOT = Path(cdc.__file__).parent
# These start a sink's server, or translate a Kafka Connect configuration.
MAY_NAME_A_SINK = ("demo/", "local/", "setup/debezium/", "sinks/registry.py")


def test_loading_settings_imports_no_broker_client():
    program = (
        "import sys, cdc.settings;"
        "clients = {'aiokafka', 'pamqp', 'aiohttp', 'redis', 'nats', 'botocore'};"
        "print(*clients & sys.modules.keys())"
    )

    assert subprocess.check_output([sys.executable, "-c", program]).split() == []


def test_no_module_outside_a_sink_imports_it_or_branches_on_its_name():
    offenders = []
    for path in ROOT.rglob("*.py"):
        name = path.relative_to(ROOT).as_posix()
        others = {one for one in BUILT_IN if not name.startswith(f"sinks/{one}/")}
        if not name.startswith(MAY_NAME_A_SINK):
            offenders += [
                f"{name}:{node.lineno}"
                for node in ast.walk(ast.parse(path.read_bytes()))
                if others & sinks_used_by(node)
            ]

    assert offenders == []


def sinks_used_by(node):
    if isinstance(node, ast.ImportFrom) and node.module.startswith("cdc.sinks."):
        return {node.module.split(".")[2]}
    if isinstance(node, ast.Compare) and "sink" in ast.unparse(node):
        return {one.value for one in ast.walk(node) if isinstance(one, ast.Constant)}
    return set()


def test_every_sink_has_a_demo():
    assert DEMO_SINKS.keys() == BUILT_IN.keys()
