"""A Markdown extension that shows the version from ``pyproject.toml`` on the site."""

# Python-Markdown has no type annotations.
# mypy: disable-error-code="import-untyped, misc"

import tomllib
from pathlib import Path

from markdown import Extension, Markdown
from markdown.preprocessors import Preprocessor

_MARKER = "<!-- version -->"
_BEFORE_ALL_OTHERS = 100


class _Version(Preprocessor):
    def run(self, lines: list[str]) -> list[str]:
        text = (Path(__file__).parents[1] / "pyproject.toml").read_text("utf-8")
        version = tomllib.loads(text)["project"]["version"]
        return [line.replace(_MARKER, version) for line in lines]


class _VersionExtension(Extension):
    def extendMarkdown(self, md: Markdown) -> None:  # noqa: N802
        md.preprocessors.register(_Version(md), "version", _BEFORE_ALL_OTHERS)


makeExtension = _VersionExtension  # noqa: N816
