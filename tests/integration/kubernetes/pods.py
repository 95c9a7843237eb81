"""Derives a container's arguments and environment from manifests, as a kubelet does."""

import re

import yaml

from tests.servers.helm import of_relay


def container(workload):
    (only,) = workload["spec"]["template"]["spec"]["containers"]
    return only


def arguments(workload):
    return [_expanded(word) for word in container(workload)["args"]]


def destroy_job(rendered, relay):
    (job,) = (
        one["data"]["job"]
        for one in of_relay(rendered, "ConfigMap", relay)
        if "job" in one["data"]
    )
    return yaml.safe_load(job)


def variables(workload, rendered, secrets, root):
    """Return the container's environment, and write its secret files below ``root``."""
    maps = {
        one["metadata"]["name"]: one["data"]
        for one in rendered
        if one["kind"] == "ConfigMap"
    }
    found = {}
    for source in container(workload).get("envFrom", []):
        found |= maps[source["configMapRef"]["name"]]
    for one in container(workload).get("env", []):
        if secret := one.get("valueFrom", {}).get("secretKeyRef"):
            found[one["name"]] = secrets[secret["name"]][secret["key"]]
        else:
            found[one["name"]] = _expanded(one["value"])
    moved = {}
    for path, content in _mounted_files(workload, secrets):
        file = root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(content)
        moved[path] = str(file)
    return {name: moved.get(value, value) for name, value in found.items()}


def _mounted_files(workload, secrets):
    mounts = {
        one["name"]: one["mountPath"] for one in container(workload)["volumeMounts"]
    }
    for volume in workload["spec"]["template"]["spec"]["volumes"]:
        for source in volume.get("projected", {}).get("sources", []):
            for item in source["secret"]["items"]:
                path = f"{mounts[volume['name']]}/{item['path']}"
                yield path, secrets[source["secret"]["name"]][item["key"]]


def _expanded(text):
    """Reduce ``$$`` to ``$``, and make a reference to a variable visible."""
    return re.sub(
        r"\$\$|\$\(\w+\)", lambda found: "$" if found[0] == "$$" else "EXPANDED", text
    )
