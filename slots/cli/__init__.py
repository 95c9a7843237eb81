"""The ``slots`` command. Start reading at ``command.py``."""

import sys

try:
    from slots.cli.command import app, main
except ModuleNotFoundError as exc:
    # The base install, meant for applications, omits the commands' dependencies.
    sys.stderr.write(
        f"slots: {exc.name} is not installed: pip install 'walferry[relay]'\n"
    )
    raise SystemExit(3) from exc

__all__ = ["app", "main"]
