"""Reads the programs that the brokers' pages refer to."""

from docs.lists import ROOT


def broker_example(name: str) -> str:
    """Return the text of a program in ``examples/brokers``."""
    return (ROOT / "examples" / "brokers" / f"{name}.py").read_text("utf-8")
