"""The files that a tag publishes name the repository, and need no checkout."""

import re
import shutil
import subprocess
import sys
import tarfile
from email import message_from_bytes
from pathlib import Path

import pytest
import yaml

from release.build import LOCAL
from release.prepare import prepare
from release.version import Version
from tests.servers.helm import helm, objects, render

ROOT = Path(__file__).parents[2]
FILES = (
    "https://github.com/Acme/Walferry/blob/{}/",
    "https://raw.githubusercontent.com/Acme/Walferry/{}/",
)
LINK = re.compile(r"\]\(([^)#]*)")


def build(checkout, *arguments):
    return subprocess.run(
        [sys.executable, "-m", "release.build", *arguments],
        cwd=checkout,
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )


def assert_links_work(markdown, tag):
    paths = LINK.findall(markdown)
    for start in FILES:
        paths = [path.replace(start.format(tag), f"{ROOT}/") for path in paths]

    assert paths
    for path in paths:
        assert path.startswith(("https://", "/"))
        assert path.startswith("https://") or Path(path).is_file()


@pytest.mark.parametrize(
    ("text", "semver", "manual"),
    [
        ("9.0.0rc1", "9.0.0-rc.1", FILES[0].format("v9.0.0rc1") + "docs/index.md"),
        pytest.param(
            "9.0.0", "9.0.0", "https://acme.github.io/Walferry/", marks=pytest.mark.slow
        ),
    ],
    ids=["pre-release", "release"],
)
def test_files_of_a_tag_name_the_repository_and_its_image(
    text, semver, manual, tmp_path
):
    checkout, dist = tmp_path / "checkout", tmp_path / "dist"
    shutil.copytree(ROOT, checkout, ignore=LOCAL)
    changelog = checkout / "CHANGELOG.md"
    earlier = changelog.read_text("utf-8").replace("## Unreleased", "## 8.0.0")
    new = "\n## Unreleased\n\n[Kafka](docs/kafka.md)\n\n## "
    changelog.write_text(earlier.replace("\n## ", new, 1), "utf-8")
    prepare(checkout, Version.parse(text))

    done = build(checkout, f"v{text}", "Acme/Walferry", dist)

    assert done.returncode == 0, done.stdout + done.stderr
    assert (checkout / "README.md").read_bytes() == (ROOT / "README.md").read_bytes()
    with tarfile.open(dist / f"walferry-{text}.tar.gz") as source:
        names = {name.partition("/")[2] for name in source.getnames()}
        page = source.extractfile(f"walferry-{text}/PKG-INFO").read()
    assert {"hatch_build.py", "docs/runbook.md", "tests/wheel_core.py"} <= names
    assert f"Documentation, {manual}" in message_from_bytes(page).get_all("Project-URL")
    chart = dist / f"walferry-{semver}.tgz"
    notes = (dist / "notes.md").read_text("utf-8")
    for markdown in page.decode(), helm("show", "readme", chart), notes:
        assert_links_work(markdown, f"v{text}")
    assert LINK.findall(notes) == [FILES[0].format(f"v{text}") + "docs/kafka.md"]
    rendered = objects(render(chart=chart, values={"relays": [{"name": "orders"}]}))
    images = set(re.findall(r"'image': '([^']*)", str(rendered)))
    assert images == {f"ghcr.io/acme/walferry:{semver}"}
    assert "github.com/Acme/Walferry" in (dist / "site/index.html").read_text("utf-8")
    outputs = dict(one.split("=") for one in (dist / "outputs").read_text().split())
    workflow = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_bytes())
    assert outputs.keys() == workflow["jobs"]["files"]["outputs"].keys()
    assert f"{outputs['image']}:{outputs['semver']}" in images
    assert outputs["version"] == text
    assert outputs["prerelease"] == ("true" if "rc" in text else "false")


def test_tag_of_another_version_builds_nothing(tmp_path):
    done = build(ROOT, "v99.0.0", "Acme/Walferry", tmp_path / "dist")

    assert done.returncode == 1
    assert Version.of(ROOT).tag in done.stderr
    assert not (tmp_path / "dist").exists()
