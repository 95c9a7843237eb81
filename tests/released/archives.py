"""Keeps a release's Helm chart and its library, so that tests can run them."""

import tarfile
from pathlib import Path

from tests.servers.helm import helm

FOLDER = Path(__file__).parent
ROOT = FOLDER.parents[1]
LIBRARY = "library.tar.gz"
# A test stores rows with this one, in a format that no recording has.
_KEPT = "0.9.0-bb9d0b4"


def previous_release():
    """Return the name of the only release that may run beside the current code."""
    (name,) = {one.parent.name for one in FOLDER.glob(f"*/{LIBRARY}")} - {_KEPT}
    return name


def anonymous(member):
    return member.replace(uid=0, gid=0, uname="", gname="", deep=False)


def record_chart(checkout, folder):
    version = folder.name.rpartition("-")[0]
    helm(
        "package", checkout / "deploy/helm/walferry", "--version", version, "-d", folder
    )


def record_library(checkout, folder):
    """Replace the library of the previous release."""

    def source(member):
        return None if "__pycache__" in member.name else anonymous(member)

    (FOLDER / previous_release() / LIBRARY).unlink()
    with tarfile.open(folder / LIBRARY, "w:gz") as archive:
        archive.add(checkout / "walferry", "walferry", filter=source)
