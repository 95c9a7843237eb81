"""The Kubernetes manifests fit Kubernetes' schema, our settings and our image."""

import re
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from cdc.settings import Settings, load_settings
from cdc.settings.loading import unknown_names

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "deploy" / "kubernetes"
FILES = sorted(FOLDER.rglob("*.yaml"))


def manifest(path: str) -> Any:
    return yaml.safe_load((FOLDER / path).read_text("utf-8"))


def pod(path: str) -> Any:
    return manifest(path)["spec"]["template"]["spec"]


@pytest.fixture
def settings(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Settings:
    """The settings that a relay loads from its Deployment."""
    monkeypatch.chdir(tmp_path)
    for variable in pod("deployment.yaml")["containers"][0]["env"]:
        monkeypatch.setenv(variable["name"], variable["value"])
    return load_settings()


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.name)
def test_manifest_is_valid_and_names_existing_settings(path: Path) -> None:
    text = path.read_text("utf-8")
    version = kubernetes_validate.latest_version()

    kubernetes_validate.validate(yaml.safe_load(text), version, strict=True)

    assert unknown_names(re.findall(r"\bCDC_\w+", text)) == []


def test_deployment_and_companion_resources_exist() -> None:
    kinds = {yaml.safe_load(path.read_text("utf-8"))["kind"] for path in FILES}

    assert kinds == {"Deployment", "Job", "PodDisruptionBudget"}


def test_settings_match_the_mounts_and_ports_of_the_pods(settings: Settings) -> None:
    for path in ("deployment.yaml", "command/job.yaml"):
        (container,) = pod(path)["containers"]
        mounts = {one["name"]: one["mountPath"] for one in container["volumeMounts"]}
        assert str(settings.postgres.password_file).startswith(mounts["secrets"] + "/")
        assert mounts["tmp"] == "/tmp"  # noqa: S108
    (relay,) = pod("deployment.yaml")["containers"]
    assert settings.http.listen == f"0.0.0.0:{relay['ports'][0]['containerPort']}"


def test_pods_need_no_other_object_to_start() -> None:
    """`kubectl apply` cannot break old pods, and a password command needs no Secret."""
    for path in ("deployment.yaml", "command/job.yaml"):
        sources = pod(path)["containers"][0]["envFrom"] + pod(path)["volumes"]
        needed = [one.get("secretRef") or one.get("secret") for one in sources]
        assert [one["optional"] for one in needed if one] == [True, True]
        assert "configMap" not in str(pod(path))


def test_relay_keeps_the_default_name_and_slot(settings: Settings) -> None:
    default = Settings()

    assert (settings.name, settings.slot) == (default.name, default.slot)


def test_pods_run_as_image_user() -> None:
    dockerfile = (ROOT / "Dockerfile").read_text("utf-8")
    ((user, group),) = re.findall(r"^USER (\d+):(\d+)$", dockerfile, re.MULTILINE)
    for path in ("deployment.yaml", "command/job.yaml"):
        context = pod(path)["securityContext"]
        ours = (context["runAsUser"], context["runAsGroup"])
        assert ours == (int(user), int(group))


def test_selectors_match_pods_and_rollout_starts_a_new_pod_first() -> None:
    deployment = manifest("deployment.yaml")
    spec, budget = deployment["spec"], manifest("disruption-budget.yaml")["spec"]
    labels = spec["template"]["metadata"]["labels"]
    (spread,) = spec["template"]["spec"]["topologySpreadConstraints"]

    for selector in (spec["selector"], budget["selector"], spread["labelSelector"]):
        # A Deployment's selector is immutable, and this one is released.
        assert selector == {"matchLabels": {"app": "walferry"}}
    assert labels["app"] == "walferry"
    assert (
        "app"
        not in manifest("command/job.yaml")["spec"]["template"]["metadata"]["labels"]
    )
    assert spec["strategy"]["rollingUpdate"]["maxUnavailable"] == 0
    assert deployment["metadata"]["name"] == "walferry"
