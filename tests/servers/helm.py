"""Runs Helm on our chart, isolated from the developer's clusters and configuration."""

import json
import os
import subprocess
import tempfile
from pathlib import Path

import yaml

from tests.servers.conda_forge import programs

CHART = Path(__file__).parents[2] / "deploy" / "helm" / "walferry"
HELM_3, HELM_4 = "3.19.0", "4.2.0"


class HelmFailed(Exception):
    """Helm exited with an error; the argument is its standard error."""


def helm(*arguments, kubeconfig=os.devnull, values=None, version=HELM_4) -> str:
    """Return Helm's output. ``values`` are YAML text or a dictionary."""
    command = [programs("kubernetes-helm", version) / "helm", *arguments]
    command += ["--kubeconfig", kubeconfig]
    if values is not None:
        command += ["--values", "-"]
    with tempfile.TemporaryDirectory() as home:
        done = subprocess.run(
            command,
            input=values if isinstance(values, str) else json.dumps(values),
            env={"HOME": home, "KUBECONFIG": str(kubeconfig)},
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
    if done.returncode:
        raise HelmFailed(done.stderr)
    return done.stdout


def render(*arguments, chart=CHART, **options) -> str:
    """Return the manifests of a release named walferry."""
    return helm("template", "walferry", chart, *arguments, **options)


def objects(text: str) -> list[dict]:
    """Parse rendered manifests."""
    return [one for one in yaml.safe_load_all(text) if one]


def of_relay(rendered: list[dict], kind: str, relay: str) -> list[dict]:
    """Select the objects of one kind that belong to an entry of ``relays``."""
    return [
        one
        for one in rendered
        if one["kind"] == kind
        and one["metadata"]["labels"].get("walferry/relay") == relay
    ]
