"""The ``slots`` command. Start reading at ``command.py``."""

import sys

lazy from walferry_base.errors import remedy_for_missing

try:
    from slots.cli.command import app, main
except ModuleNotFoundError as exc:
    # The base install, meant for applications, omits the commands' dependencies.
    remedy = remedy_for_missing(exc, "relay")
    sys.stderr.write(f"slots: {exc.name} is not installed: {remedy}\n")
    raise SystemExit(3) from exc

__all__ = ["app", "main"]
