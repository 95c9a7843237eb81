"""``make release``: sets a checkout's version, and prints how to publish it."""

import re
import sys
from pathlib import Path

from release.version import ReleaseError, Version

CHART = Path("deploy/helm/walferry")


def set_line(path: Path, start: str, value: str) -> None:
    """Replace the rest of the first line that begins with ``start``."""
    line = re.compile(rf"^{re.escape(start)}.*", re.MULTILINE)
    text, count = line.subn(lambda _: start + value, path.read_text("utf-8"), count=1)
    if not count:
        raise ReleaseError(f"{path} has no line that begins with {start!r}")
    path.write_text(text, "utf-8")


def prepare(checkout: Path, version: Version) -> None:
    """Name the changelog's unreleased section, and set the versions."""
    path = checkout / "CHANGELOG.md"
    heading = f"\n## {version.final}\n"
    changelog = path.read_text("utf-8").replace("\n## Unreleased\n", heading, 1)
    if changelog.count(heading) > 1:
        raise ReleaseError(f"CHANGELOG.md already has {version.final}: take a new one")
    version.notes(changelog)
    path.write_text(changelog, "utf-8")
    set_line(checkout / "pyproject.toml", "version = ", f'"{version}"')
    set_line(checkout / CHART / "Chart.yaml", "version: ", version.semver)


def main(text: str = "") -> None:
    try:
        prepare(Path(), version := Version.parse(text))
    except ReleaseError as error:
        sys.exit(str(error))
    sys.stdout.write(
        "To publish it:\n"
        f"git commit --all --allow-empty --message 'Release {version}'\n"
        f"git tag {version.tag}\n"
        f"git push --atomic origin HEAD {version.tag}\n"
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
