"""Reads the import contracts. As a script, it prints the pure modules for coverage."""

import configparser
from pathlib import Path

ROOT = Path(__file__).parents[1]


def contract_list(contract, option):
    """Return one of a contract's lists in ``.importlinter``."""
    parser = configparser.ConfigParser()
    parser.read_string((ROOT / ".importlinter").read_text("utf-8"))
    return parser[f"importlinter:contract:{contract}"][option].strip().splitlines()


def pure_paths():
    """Return the pure modules as the file patterns of ``coverage report --include``."""
    paths = [one.replace(".", "/") for one in contract_list("pure", "source_modules")]
    return [f"{one}/*" if (ROOT / one).is_dir() else f"{one}.py" for one in paths]


if __name__ == "__main__":
    print(",".join(pure_paths()))  # noqa: T201
