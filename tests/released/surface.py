"""Prints the public surface of the walferry on ``PYTHONPATH``, one promise a line."""

import enum
import importlib
import inspect
import re
import sys
from pathlib import Path

import typer.main

import cdc
from cdc.errors import ExitCode
from cdc.settings import Settings

MODULES = (
    *("cdc.check_result", "cdc.errors", "cdc.finding", "cdc.outbox", "cdc.sinks"),
    *("cdc.debezium", "cdc.local", "cdc.settings", "cdc.testing.contract"),
    *("walferry.alembic", "walferry.asgi"),
    *("cdc.testing", "walferry", "walferry.celery", "walferry.dramatiq"),
    *("walferry.inbox", "walferry.inbox.offsets", "walferry.sqlalchemy"),
    *("walferry.errors", "walferry.testing", "walferry.webhook"),
)
ROOT = Path(cdc.__file__).parents[1]
IN_SOURCE = {
    "log event": r'(?:\.(?:debug|info|warning|error)\(\s*| name = (?="topic_))"(\w+)"',
    "route": r'"(/(?:livez|readyz|metrics|status))"',
}
# Other tests check these files against the code.
IN_FILES = {
    "metric": ("docs/metrics.md", r"^\| `(\w+_\w+)"),
    "alert": ("deploy/prometheus-alerts.yml", r"- alert: (\w+)"),
}


def commands(command, path):
    yield f"command {path}"
    for one in command.params:
        if one.param_type_name == "option":
            variables = [one.envvar] if isinstance(one.envvar, str) else one.envvar
            for name in [*one.opts, *one.secondary_opts, *(variables or [])]:
                yield f"option {path} {name}"
    for name, below in getattr(command, "commands", {}).items():
        yield from commands(below, f"{path} {name}")


def settings(model, prefix="CDC_"):
    for name, field in model.model_fields.items():
        if hasattr(field.annotation, "model_fields"):
            yield from settings(field.annotation, f"{prefix}{name.upper()}__")
        else:
            yield f"setting {prefix}{name.upper()} = {field.default!r}"


def parameters(value):
    """Return ``(a, b=, *, c)``: names, order, and which ones have a default."""
    if not (inspect.isfunction(value) or inspect.isclass(value)):
        return ""
    if inspect.isclass(value) and issubclass(value, enum.Enum):
        return ""  # its signature depends on the version of Python
    try:
        found = inspect.signature(value).parameters.values()
    except ValueError:
        return ""
    words = []
    for one in found:
        if one.kind is one.KEYWORD_ONLY and "*" not in words:
            words.append("*")
        if one.kind not in {one.VAR_POSITIONAL, one.VAR_KEYWORD}:
            words.append(one.name + "=" * (one.default is not one.empty))
    return f"({', '.join(words)})"


def names(module):
    own = [
        name
        for name, value in vars(module).items()
        if name[0] != "_" and getattr(value, "__module__", "") == module.__name__
    ]
    for name in getattr(module, "__all__", own):
        value, path = getattr(module, name), f"python {module.__name__}.{name}"
        yield path + parameters(value)
        for base in getattr(value, "__mro__", ()):
            if base.__module__.startswith(("cdc", "walferry")):
                for member in {*vars(base), *inspect.get_annotations(base)}:
                    if member[0] != "_":
                        signature = parameters(getattr(value, member, None))
                        yield f"{path}.{member}{signature}"


def surface():
    for program in ("cdc", "slots"):
        app = importlib.import_module(f"{program}.cli").app
        yield from commands(typer.main.get_command(app), program)
        source = "".join(
            one.read_text("utf-8") for one in (ROOT / program).rglob("*.py")
        )
        for kind, pattern in IN_SOURCE.items():
            yield from (f"{kind} {name}" for name in re.findall(pattern, source))
    yield from settings(Settings)
    yield from (f"exit code {one.name} = {one.value}" for one in ExitCode)
    for module in MODULES:
        path = ROOT / module.replace(".", "/")
        if path.is_dir() or path.with_suffix(".py").exists():
            yield from names(importlib.import_module(module))
    for kind, (file, pattern) in IN_FILES.items():
        for page in ROOT.glob(file):
            found = re.findall(pattern, page.read_text("utf-8"), re.MULTILINE)
            yield from (f"{kind} {name}" for name in found)


if __name__ == "__main__":
    sys.stdout.writelines(f"{line}\n" for line in sorted(set(surface())))
