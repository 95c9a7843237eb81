"""``make dist``: builds the files of a tag into a folder, and publishes nothing.

They are the source distribution, from which the wheels are built, the chart, the site
and the notes. ``outputs`` has the names that the workflow's later jobs need.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from release.prepare import CHART
from release.repository import Repository
from release.version import ReleaseError, Version
from tests.install import settings_of, uv_environment
from tests.servers.helm import helm

LOCAL: Final = shutil.ignore_patterns(
    ".git",
    ".venv",
    ".*cache",
    ".hypothesis",
    "__pycache__",
    "build",
    "dist",
    "node_modules",
)
_LIMIT_S: Final = 600


def build(checkout: Path, tag: str, name: str, folder: Path) -> None:
    """Build from a copy of the checkout, into which the repository's name is put."""
    version = Version.of(checkout)
    if tag != version.tag:
        raise ReleaseError(
            f"the tag is {tag!r}, but pyproject.toml has {version}: tag it as"
            f" {version.tag}, or first set the version with `make release`"
        )
    repository = Repository(name, version)
    notes = version.notes((checkout / "CHANGELOG.md").read_text("utf-8"))
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as temporary:
        copy = Path(
            shutil.copytree(checkout, Path(temporary, "walferry"), ignore=LOCAL)
        )
        repository.insert_into(copy)
        _run(copy, "uv", "build", "--sdist", "--python", sys.executable, "-o", folder)
        versions = "--version", version.semver, "--app-version", str(version)
        helm("package", copy / CHART, *versions, "--destination", folder)
        _run(copy, "zensical", "build", "--strict")
        shutil.copytree(copy / "build/site", folder / "site", dirs_exist_ok=True)
    (folder / "notes.md").write_text(_announcement(repository, notes), "utf-8")
    (folder / "outputs").write_text(
        f"version={version}\nsemver={version.semver}\nimage={repository.image}\n"
        f"prerelease={str(version.is_prerelease).lower()}\n",
        "utf-8",
    )


def _announcement(repository: Repository, notes: str) -> str:
    image, version = repository.image, repository.version
    return (
        f"```\npip install 'walferry[relay]=={version}'\n"
        f"docker pull {image}:{version.semver}\n"
        f"helm pull oci://{image}/charts/walferry --version {version.semver}\n```\n\n"
        + repository.linked(notes, "CHANGELOG.md")
    )


def _run(folder: Path, *words: str | Path) -> None:
    indexes = uv_environment(settings_of([sys.executable, "-m", "pip"]))
    subprocess.run(  # noqa: S603 - this environment's own tools
        [sys.executable, "-m", *words],
        cwd=folder,
        env=os.environ | indexes,
        check=True,
        timeout=_LIMIT_S,
    )


def main(tag: str, name: str, folder: str) -> None:
    try:
        build(Path(), tag, name, Path(folder).absolute())
    except ReleaseError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(*sys.argv[1:])
