"""Notices a project's own package that shadows one of ours on the import path."""

from importlib.util import find_spec
from pathlib import Path


def hiding_problem(package: str) -> str:
    """Say so if a project's own ``cdc`` or ``slots`` hides ours; else return ""."""
    spec = find_spec(package)
    if spec is None or spec.origin is None:
        return ""
    found = Path(spec.origin).parent
    if not spec.submodule_search_locations:
        found = Path(spec.origin)
    elif found.parent.resolve() == Path(__file__).parents[1].resolve():
        return ""
    return (
        f"{found} hides walferry's package `{package}`, which the relay needs: rename"
        " it, or run the command `cdc` without its folder on PYTHONPATH"
    )
