"""``make manifests``: generates the chart's files/, then deploy/kubernetes/ from it."""

import re
from pathlib import Path

from deploy.helm.chart_files import chart_files
from tests.servers.helm import render

VALUES = Path(__file__).with_name("plain-values.yaml")
FOLDER = Path(__file__).parents[1] / "kubernetes"

_GENERATED = (
    "# Generated from the Helm chart by `make manifests`. Edit your own copy.\n"
)
_TEMPLATES = {
    "deployment.yaml": "deployment.yaml",
    "disruption-budget.yaml": "disruption-budget.yaml",
    "command/job.yaml": "command.yaml",
}
_USAGE = {
    "deployment.yaml": (
        "# The leader publishes, and the standby takes over when it exits.\n"
        "# Set `image`, and put your settings (docs/settings.md) into `env`. Secret\n"
        "# ones go into the Secret walferry-settings instead; `env` overrides it.\n"
    ),
    "command/job.yaml": (
        "# Runs a one-off command. Copy `image` and `env` from deployment.yaml, and\n"
        "# put the command into `args`, with --yes if it asks for confirmation. Then:\n"
        "# kubectl create -f deploy/kubernetes/command/job.yaml\n"
    ),
}
_HELM_ONLY = re.compile(r"\A---\n# Source: .*\n+")


def manifests() -> dict[Path, str]:
    """Return the text that each file should have."""
    texts = {}
    for name, template in _TEMPLATES.items():
        rendered = render("--values", VALUES, "--show-only", f"templates/{template}")
        body = _HELM_ONLY.sub("", rendered).rstrip()
        texts[FOLDER / name] = f"{_GENERATED}{_USAGE.get(name, '')}{body}\n"
    return texts


if __name__ == "__main__":
    for generate in chart_files, manifests:
        for path, text in generate().items():
            path.write_text(text, "utf-8")
