"""The ``cdc`` command line. Start at ``command``, which assembles the subcommands."""

import sys

try:
    from cdc.cli.command import app, main
except ModuleNotFoundError as exc:
    # The base package, which applications install, omits the CLI's dependencies.
    sys.stderr.write(
        f"cdc: {exc.name} is not installed: pip install 'walferry[relay]'\n"
    )
    raise SystemExit(3) from exc

__all__ = ["app", "main"]
