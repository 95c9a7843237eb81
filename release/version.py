"""A release's version, and its notes in the changelog."""

import re
import tomllib
from pathlib import Path
from typing import Final, NamedTuple, Self

_FORM: Final = re.compile(
    r"v?((?:(?:0|[1-9]\d*)\.){2}(?:0|[1-9]\d*))(?:(a|b|rc)(0|[1-9]\d*))?"
)
_STAGES: Final = {"a": "alpha", "b": "beta", "rc": "rc"}


class ReleaseError(Exception):
    """A mistake of the caller, for which nothing has been changed."""


class Version(NamedTuple):
    """A version such as 1.0.0, or one of its pre-releases, such as 1.0.0rc1."""

    final: str
    stage: str = ""
    number: str = ""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read a version or its tag, in the form that PyPI would normalize it to."""
        if not (found := _FORM.fullmatch(text)):
            raise ReleaseError(
                f"{text!r} is no version: write 1.0.0, or for a pre-release 1.0.0a1,"
                " 1.0.0b1 or 1.0.0rc1"
            )
        return cls(*found.groups(""))

    @classmethod
    def of(cls, checkout: Path) -> Self:
        """Read the one in ``pyproject.toml``, from which all others are derived."""
        project = tomllib.loads((checkout / "pyproject.toml").read_text("utf-8"))
        return cls.parse(project["project"]["version"])

    def __str__(self) -> str:
        return "".join(self)

    @property
    def tag(self) -> str:
        return f"v{self}"

    @property
    def is_prerelease(self) -> bool:
        return bool(self.stage)

    @property
    def semver(self) -> str:
        """The spelling that Helm requires, such as 1.0.0-rc.1. The image has it too."""
        if self.is_prerelease:
            return f"{self.final}-{_STAGES[self.stage]}.{self.number}"
        return self.final

    def notes(self, changelog: str) -> str:
        """Return the changelog's first section, which pre-releases share."""
        section = changelog.partition("\n## ")[2].partition("\n## ")[0]
        heading, _, notes = section.partition("\n")
        if heading != self.final or not notes.strip():
            raise ReleaseError(
                f"CHANGELOG.md has no notes for {self}: its first section must be"
                f" `## {self.final}`, and say what has changed"
            )
        return f"{notes.strip()}\n"
