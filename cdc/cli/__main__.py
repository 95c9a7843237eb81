"""The entry point for ``python -m cdc.cli``."""

from cdc.cli.command import main

main()
