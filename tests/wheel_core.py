"""Fails unless the installed walferry has every C extension, and each one loads.

It imports none of our packages, so it needs none of the relay's dependencies.
"""

import importlib.util
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.metadata import files

if __name__ == "__main__":
    sources = [file.locate() for file in files("walferry") if file.suffix == ".c"]
    assert sources
    for source in sources:
        built = source.with_suffix(EXTENSION_SUFFIXES[0])
        spec = importlib.util.spec_from_file_location(source.stem, built)
        spec.loader.exec_module(importlib.util.module_from_spec(spec))
