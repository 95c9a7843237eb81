"""The ``cdc`` command line. Start at ``command``, which assembles the subcommands."""

import sys

from walferry_base.errors import remedy_for_missing
from walferry_base.shadowing import hiding_problem

if _problem := hiding_problem("slots"):
    sys.stderr.write(f"cdc: {_problem}\n")
    raise SystemExit(3)

try:
    from cdc.cli.command import app, main
except ModuleNotFoundError as exc:
    # The base package, which applications install, omits the CLI's dependencies.
    remedy = remedy_for_missing(exc, "relay")
    sys.stderr.write(f"cdc: {exc.name} is not installed: {remedy}\n")
    raise SystemExit(3) from exc

__all__ = ["app", "main"]
