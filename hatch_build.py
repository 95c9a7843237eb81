"""Builds the compiled core into what is installed, where there is a C compiler.

It is an accelerator and nothing else: without a compiler, without Python's headers, or
with ``WALFERRY_PURE=1`` walferry is installed all the same, and does in Python what
the compiled modules would have done.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

_MODULES = (
    Path("cdc/outbox/_rows.c"),
    Path("cdc/sources/slot/_copy_data.c"),
    Path("cdc/sinks/kafka/_records.c"),
    Path("cdc/sinks/rabbitmq/_frames.c"),
)
_LINKING = {
    "linux": ["-shared"],
    "darwin": ["-bundle", "-undefined", "dynamic_lookup"],
}
_LIMIT_S = 120.0


class CompiledCore(BuildHookInterface):  # type: ignore[misc] # hatchling is not installed here
    """Puts each module beside its source, or into the wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Build what can be built, and say so in the wheel's tag."""
        is_editable = version == "editable"
        if not is_editable:
            self._folder = tempfile.mkdtemp(prefix="walferry-build-")
        for module in _MODULES:
            source = Path(self.root) / module
            name = source.stem + str(sysconfig.get_config_var("EXT_SUFFIX"))
            folder = source.parent if is_editable else Path(self._folder)
            target = folder / name
            if build(source, target) and not is_editable:
                build_data["force_include"][str(target)] = str(module.with_name(name))
                build_data["pure_python"] = False
                build_data["infer_tag"] = True

    def finalize(
        self, version: str, _build_data: dict[str, Any], _artifact_path: str
    ) -> None:
        """Remove what the wheel has a copy of."""
        if version != "editable":
            shutil.rmtree(self._folder, ignore_errors=True)


def build(source: Path, target: Path) -> bool:
    """Build a module of Python's from one source; tell whether there is one now.

    What was there before is gone either way.
    """
    target.unlink(missing_ok=True)
    if os.environ.get("WALFERRY_PURE") or (command := _command(source, target)) is None:
        return False
    try:
        _run(command)
        # One that cannot be loaded would be worse than none.
        _run([sys.executable, "-c", _LOAD, source.stem, str(target)])
    except (OSError, subprocess.SubprocessError) as exc:
        said = str(getattr(exc, "stderr", None) or exc).strip().partition("\n")[0]
        print(  # noqa: T201
            f"walferry: no compiled core ({said}): Python does its work; for the core"
            " install a C compiler and Python's headers, then install again",
            file=sys.stderr,
        )
        target.unlink(missing_ok=True)
        return False
    return True


_LOAD = """\
import importlib.util, sys
spec = importlib.util.spec_from_file_location(*sys.argv[1:])
spec.loader.exec_module(importlib.util.module_from_spec(spec))
"""


def _command(source: Path, target: Path) -> list[str] | None:
    """Return how it is compiled here; None where nobody knows."""
    compiler = os.environ.get("CC") or shutil.which("cc") or shutil.which("gcc")
    linking = _LINKING.get(sys.platform)
    if compiler is None or linking is None:
        return None
    return [
        *shlex.split(compiler),
        *("-O2", "-fPIC", "-std=c11", "-Wall", "-Wextra"),
        *linking,
        f"-I{sysconfig.get_path('include')}",
        str(source),
        *("-o", str(target)),
    ]


def _run(command: list[str]) -> None:
    subprocess.run(  # noqa: S603 - the user's own compiler and Python
        command, check=True, capture_output=True, text=True, timeout=_LIMIT_S
    )
