"""The steps of a release, with stand-ins for Docker, Helm and GitHub's client."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from packaging.version import Version as PyPIVersion

from release.prepare import CHART
from release.repository import Repository
from release.version import ReleaseError, Version

ROOT = Path(__file__).parents[2]
JOBS = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_bytes())["jobs"]
IMAGE = "ghcr.io/acme/walferry"
STAND_IN = """#!/bin/sh
echo "${0##*/} $*" >>calls
case "$*" in
*--password-stdin) read -r password; [ "$password" = "$GH_TOKEN" ] ;;
run*) echo "walferry $INSTALLED" ;;
*inspect*) echo '"sha256:1234"' ;;
esac
"""


def chart_version(checkout):
    return yaml.safe_load((checkout / CHART / "Chart.yaml").read_bytes())["version"]


@pytest.mark.parametrize(
    ("text", "semver"),
    [
        ("1.0.0", "1.0.0"),
        ("v0.10.2", "0.10.2"),
        ("1.0.0a0", "1.0.0-alpha.0"),
        ("1.0.0b2", "1.0.0-beta.2"),
        ("v1.0.0rc11", "1.0.0-rc.11"),
    ],
)
def test_version_means_the_same_to_pypi_and_helm(text, semver):
    version, on_pypi = Version.parse(text), PyPIVersion(text)

    assert version.semver == semver
    assert (str(version), version.is_prerelease) == (
        str(on_pypi),
        on_pypi.is_prerelease,
    )


@pytest.mark.parametrize("text", ["", "1.0", "1.0.0-rc.1", "1.00.0", "1.0.0rc01"])
def test_version_that_pypi_or_helm_would_spell_differently_is_refused(text):
    with pytest.raises(ReleaseError, match=r"1\.0\.0rc1"):
        Version.parse(text)


def test_chart_has_the_version_of_the_package():
    assert chart_version(ROOT) == Version.of(ROOT).semver, "`make release` sets both"


@pytest.fixture
def checkout(tmp_path):
    (tmp_path / CHART).mkdir(parents=True)
    for name in "pyproject.toml", CHART / "Chart.yaml":
        shutil.copy(ROOT / name, tmp_path / name)
    return tmp_path


def prepare(checkout, version):
    command = [sys.executable, "-m", "release.prepare", version]
    return subprocess.call(command, cwd=checkout, env={"PYTHONPATH": ROOT}, timeout=60)


def test_pre_release_and_release_are_prepared_with_the_same_notes(checkout):
    changelog = checkout / "CHANGELOG.md"
    changelog.write_text(
        "# Log\n\n## Unreleased\n\n### Added\n\nNew\n\n## 8.0.0\n\nOld\n"
    )

    for text, semver in ("9.0.0rc1", "9.0.0-rc.1"), ("9.0.0", "9.0.0"):
        assert prepare(checkout, text) == 0
        version = Version.of(checkout)
        assert (str(version), chart_version(checkout)) == (text, semver)
        assert version.notes(changelog.read_text()) == "### Added\n\nNew\n"


@pytest.mark.parametrize(
    "sections",
    [
        "## 8.0.0\n\nOld\n",
        "## Unreleased\n\n## 8.0.0\n\nOld\n",
        "## Unreleased\n\nNew\n\n## 9.0.0\n\nOld\n",
    ],
)
def test_release_without_notes_of_its_own_changes_nothing(checkout, sections):
    (checkout / "CHANGELOG.md").write_text(f"# Log\n\n{sections}")
    files = [file for file in checkout.rglob("*") if file.is_file()]
    before = [*map(Path.read_bytes, files)]

    assert prepare(checkout, "9.0.0") == 1
    assert [*map(Path.read_bytes, files)] == before


def test_links_lead_to_the_tags_files_from_any_page():
    repository = Repository("Acme/walferry", Version.parse("1.0.0"))
    text = "[a](../docs/a.md#b) [c](#d) ![e](e.svg) [f](https://example.com/f.svg)"

    assert repository.linked(text, "chart/README.md").split() == [
        "[a](https://github.com/Acme/walferry/blob/v1.0.0/docs/a.md#b)",
        "[c](https://github.com/Acme/walferry/blob/v1.0.0/chart/README.md#d)",
        "![e](https://raw.githubusercontent.com/Acme/walferry/v1.0.0/chart/e.svg)",
        "[f](https://example.com/f.svg)",
    ]


@pytest.fixture
def run_job(tmp_path):
    """Run a job's scripts, which cannot find the real programs; return their calls."""
    programs = tmp_path / "bin"
    programs.mkdir()
    for name in "docker", "helm", "gh":
        (programs / name).write_text(STAND_IN)
        (programs / name).chmod(0o755)
    for name in "sh", "mkdir", "tr":
        (programs / name).symlink_to(shutil.which(name))
    (tmp_path / "release").symlink_to(ROOT / "release")

    def run(name, text, installed=None):
        version = Version.parse(text)
        values = {
            "${{ needs.files.outputs.image }}": IMAGE,
            "${{ needs.files.outputs.version }}": text,
            "${{ needs.files.outputs.semver }}": version.semver,
            "${{ needs.files.outputs.prerelease }}": f"{version.is_prerelease}".lower(),
            "${{ matrix.arch }}": "arm64",
            "${{ github.token }}": "token",
        }
        always = {
            "PATH": str(programs),
            "INSTALLED": installed or text,
            "GITHUB_ACTOR": "someone",
            "GITHUB_OUTPUT": "outputs",
            "GITHUB_REPOSITORY": "Acme/walferry",
        }
        code = 0
        for step in (step for step in JOBS[name]["steps"] if "run" in step):
            named = JOBS[name].get("env", {}) | step.get("env", {})
            env = always | {key: values[value] for key, value in named.items()}
            command = ["sh", "-ec", step["run"]]
            code = code or subprocess.call(command, cwd=tmp_path, env=env, timeout=60)
        return code, (tmp_path / "calls").read_text().splitlines()

    return run


def test_image_is_saved_only_if_it_starts_and_has_the_version(run_job):
    code, calls = run_job("images", "1.0.0rc1", installed="0.9.0")
    assert (code, [one.split()[1] for one in calls]) == (1, ["build", "run"])

    code, calls = run_job("images", "1.0.0rc1")
    saved = f"docker save --output dist/image-arm64.tar {IMAGE}:1.0.0-rc.1-arm64"
    assert (code, calls[-1]) == (0, saved)


@pytest.mark.parametrize(
    ("text", "tags", "flag"),
    [("1.0.0", ["1.0.0", "latest"], "false"), ("1.0.0rc1", ["1.0.0-rc.1"], "true")],
)
def test_only_a_final_release_moves_latest(run_job, tmp_path, text, tags, flag):
    code, calls = run_job("github", text)

    assert code == 0
    *_, create, _, chart, announcement = calls
    named = " ".join(f"--tag {IMAGE}:{tag}" for tag in tags)
    assert create.endswith(
        f"create {named} {IMAGE}:{tags[0]}-amd64 {IMAGE}:{tags[0]}-arm64"
    )
    assert chart == f"helm push dist/walferry-{tags[0]}.tgz oci://{IMAGE}/charts"
    assert announcement.startswith(f"gh release create v{text} ")
    assert f" --prerelease={flag} " in announcement
    assert (tmp_path / "outputs").read_text() == "digest=sha256:1234\n"


def awaited_by(name):
    needs = JOBS[name].get("needs", [])
    names = [needs] if isinstance(needs, str) else needs
    return set(names).union(*map(awaited_by, names))


def test_nothing_is_published_before_all_is_built_and_tested_and_pypi_is_last():
    publishing = {name for name in JOBS if "permissions" in JOBS[name]}

    assert JOBS["tests"]["uses"] == "./.github/workflows/tests.yml"
    assert awaited_by("pypi") == JOBS.keys() - {"pypi"}
    for name in publishing:
        assert awaited_by(name) >= JOBS.keys() - publishing
        assert "if" not in JOBS[name]
