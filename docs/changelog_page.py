"""A Markdown extension that puts ``CHANGELOG.md`` on the site's page for it.

Zensical can include a file, but does not adjust its relative links.
"""

# Python-Markdown has no type annotations.
# mypy: disable-error-code="import-untyped, misc"

from pathlib import Path

from markdown import Extension, Markdown
from markdown.preprocessors import Preprocessor

_MARKER = "<!-- The site replaces this page with the changelog. -->"
_BEFORE_ALL_OTHERS = 100


class _Changelog(Preprocessor):
    def run(self, lines: list[str]) -> list[str]:
        if _MARKER not in lines:
            return lines
        text = (Path(__file__).parents[1] / "CHANGELOG.md").read_text("utf-8")
        return text.replace("](docs/", "](").splitlines()


class _ChangelogExtension(Extension):
    def extendMarkdown(self, md: Markdown) -> None:  # noqa: N802
        md.preprocessors.register(_Changelog(md), "changelog", _BEFORE_ALL_OTHERS)


makeExtension = _ChangelogExtension  # noqa: N816
