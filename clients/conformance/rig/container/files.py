"""Reads our Compose files and Kubernetes manifests, and checks the repository out as Git for Windows does."""

import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from ..programs import CLIENTS

ROOT = CLIENTS.parent
MANIFESTS = ROOT / "deploy/kubernetes"


@dataclass(frozen=True)
class PodTemplate:
    """A pod with one container."""

    name: str
    container: dict[str, Any]
    volumes: dict[str, dict[str, Any]]
    """The source of each mounted volume, by mount path."""
    is_job: bool


def compose_services() -> dict[str, dict[str, Any]]:
    """Returns the services of all Compose files, by file and name."""
    files = [ROOT / "docker-compose.yml", *sorted(ROOT.glob("examples/*/docker-compose.yml"))]
    return {
        f"{file.relative_to(ROOT)}:{name}": service
        for file in files
        for name, service in yaml.safe_load(file.read_text())["services"].items()
    }


def pod_templates() -> list[PodTemplate]:
    pods = []
    for resource in _resources():
        spec = resource.get("spec", {})
        spec = spec.get("jobTemplate", {"spec": spec})["spec"]
        if "template" in spec:
            pod = spec["template"]["spec"]
            [container] = pod["containers"]
            sources = {volume["name"]: volume for volume in pod["volumes"]}
            volumes = {mount["mountPath"]: sources[mount["name"]] for mount in container["volumeMounts"]}
            pods.append(PodTemplate(resource["metadata"]["name"], container, volumes, resource["kind"] != "Deployment"))
    return pods


def config_map(*, with_webhooks: bool) -> str:
    """Returns waljet.toml, optionally with the lines that deliver.yaml tells users to add."""
    [text] = [resource["data"]["waljet.toml"] for resource in _resources() if resource["kind"] == "ConfigMap"]
    [added] = re.findall(r"#   \[deliver\]\n(?:#   .*\n)+", (MANIFESTS / "deliver.yaml").read_text())
    return str(text + (added.replace("#   ", "") if with_webhooks else ""))


def _resources() -> list[dict[str, Any]]:
    return [resource for file in sorted(MANIFESTS.glob("*.yaml")) for resource in yaml.safe_load_all(file.read_text())]


def check_out_as_on_windows(directory: Path) -> Path:
    """Writes the files of Git's index with the defaults of Git for Windows."""
    if not (ROOT / ".git").exists():
        pytest.skip("the sources are not a Git clone")
    settings = ["-c", "core.autocrlf=true", "-c", "core.symlinks=false"]
    subprocess.run(["git", *settings, "checkout-index", "--all", f"--prefix={directory}/"], cwd=ROOT, check=True)
    return directory
