"""Reads the Kubernetes manifests."""

from collections.abc import Iterator
from functools import cache
from typing import Any

import yaml

from tests.processes import ROOT

DIRECTORY = ROOT / "contrib/kubernetes"
Resource = dict[str, Any]


@cache
def resources() -> list[Resource]:
    """Return the resources that the kustomization lists."""
    names = yaml.safe_load((DIRECTORY / "kustomization.yaml").read_text())["resources"]
    return [resource for name in names for resource in yaml.safe_load_all((DIRECTORY / name).read_text())]


def find(kind: str, name: str) -> Resource:
    [found] = [each for each in resources() if (each["kind"], each["metadata"]["name"]) == (kind, name)]
    return found


def template_of(workload: Resource) -> Resource:
    """Return the pod template of a StatefulSet, Deployment or CronJob."""
    return workload["spec"].get("jobTemplate", workload)["spec"]["template"]


def workloads() -> list[Resource]:
    return [each for each in resources() if each["kind"] in ("StatefulSet", "Deployment", "CronJob")]


def containers_of(spec: Resource) -> list[Resource]:
    return [*spec.get("initContainers", []), *spec["containers"]]


def secrets_of(volume: Resource) -> Iterator[str]:
    """Yield the names of the secrets in a volume."""
    if "secret" in volume:
        yield volume["secret"]["secretName"]
    for source in volume.get("projected", {}).get("sources", []):
        yield source["secret"]["name"]


def selects(labels: dict[str, str], workload: Resource) -> bool:
    return labels.items() <= template_of(workload).get("metadata", {}).get("labels", {}).items()
