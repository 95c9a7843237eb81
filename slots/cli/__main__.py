"""Entry point for ``python -m slots.cli``."""

from slots.cli.command import main

main()
