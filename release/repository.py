"""Where a GitHub repository publishes a release, and the files that must name that.

A checkout names no repository, so that a fork publishes under its own name.
"""

import posixpath
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from release.prepare import CHART, set_line
from release.version import ReleaseError, Version

_RELATIVE_LINK: Final = re.compile(r"\]\((?![a-z]+:)([^)#\s]*)(#[^)\s]*)?\)")
_PICTURES: Final = ".svg", ".png"


@dataclass(frozen=True)
class Repository:
    """A repository such as ``Acme/walferry``, at the tag of a version."""

    name: str
    version: Version

    def __post_init__(self) -> None:
        if not re.fullmatch(r"[\w-]+/[\w.-]+", self.name, re.ASCII):
            raise ReleaseError(f"{self.name!r} is no repository: write OWNER/NAME")

    @property
    def url(self) -> str:
        return f"https://github.com/{self.name}"

    @property
    def image(self) -> str:
        """The image's name, which a registry requires in lower case."""
        return f"ghcr.io/{self.name.lower()}"

    @property
    def site(self) -> str:
        owner, name = self.name.split("/")
        return f"https://{owner.lower()}.github.io/{name}/"

    def file(self, path: str) -> str:
        """Return the address of a file, which for a picture is the picture itself."""
        tag = self.version.tag
        if path.endswith(_PICTURES):
            return f"https://raw.githubusercontent.com/{self.name}/{tag}/{path}"
        return f"{self.url}/blob/{tag}/{path}"

    def linked(self, markdown: str, page: str) -> str:
        """Make the links of a page absolute, so that it can be shown elsewhere."""

        def absolute(link: re.Match[str]) -> str:
            path = posixpath.join(posixpath.dirname(page), link[1]) if link[1] else page
            return f"]({self.file(posixpath.normpath(path))}{link[2] or ''})"

        return _RELATIVE_LINK.sub(absolute, markdown)

    def insert_into(self, checkout: Path) -> None:
        """Write its addresses into the package's metadata, the chart and the site."""
        for page in "README.md", f"{CHART}/README.md":
            text = (checkout / page).read_text("utf-8")
            (checkout / page).write_text(self.linked(text, page), "utf-8")
        is_on_site = not self.version.is_prerelease
        manual = self.site if is_on_site else self.file("docs/index.md")
        _append(
            checkout / "pyproject.toml",
            "[project.urls]",
            f'Documentation = "{manual}"',
            f'Source = "{self.url}"',
            f'Changelog = "{self.file("CHANGELOG.md")}"',
            f'Issues = "{self.url}/issues"',
        )
        semver = self.version.semver
        set_line(checkout / CHART / "values.yaml", "image: ", f"{self.image}:{semver}")
        # The registry links a chart to the repository that `sources` names.
        _append(
            checkout / CHART / "Chart.yaml", f"home: {manual}", f"sources: [{self.url}]"
        )
        _append(
            checkout / "mkdocs.yml", f"site_url: {self.site}", f"repo_url: {self.url}"
        )


def _append(path: Path, *lines: str) -> None:
    path.write_text("\n".join([path.read_text("utf-8"), *lines, ""]), "utf-8")
