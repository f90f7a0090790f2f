"""The Kubernetes manifests: their schemas, their references to each other, and their pods at work."""

import os
import subprocess
import sys
from pathlib import Path

import kubernetes_validate
import pytest
import yaml

from tests.containers.manifests import (
    DIRECTORY,
    containers_of,
    find,
    resources,
    secrets_of,
    selects,
    template_of,
    workloads,
)
from tests.needs import need
from tests.processes import ROOT

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("version", ["1.29", "1.34"])
def test_the_manifests_match_the_schemas(version: str) -> None:
    """1.29 is the oldest version that runs sidecars by default."""
    for resource in resources():
        assert kubernetes_validate.validate(resource, version, strict=True) == version


def render(directory: Path) -> str:
    need("kubectl", "network namespaces")
    # Some builds of kubectl ask a cluster for its version, whatever the command.
    command = ["unshare", "--net", "kubectl", "kustomize", directory]
    return subprocess.check_output(command, env=os.environ | {"KUBECONFIG": os.devnull}, text=True)


def test_machines_share_a_node_only_in_a_trial() -> None:
    """A spread constraint would not do: it lets the machine of a drained node join another."""
    rendered = list(yaml.safe_load_all(render(DIRECTORY)))
    [store] = [each for each in rendered if each["kind"] == "StatefulSet"]
    affinity = template_of(store)["spec"].pop("affinity")
    [rule] = affinity["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert rule["topologyKey"] == "kubernetes.io/hostname" and selects(rule["labelSelector"]["matchLabels"], store)
    assert list(yaml.safe_load_all(render(ROOT / "contrib/kubernetes-trial"))) == rendered


def test_kustomize_renders_every_manifest_and_can_rename_every_image(tmp_path: Path) -> None:
    for path in DIRECTORY.iterdir():
        (tmp_path / path.name).write_text(path.read_text().replace("newTag: local", "newTag: other"))
    rendered = render(tmp_path)
    assert ":local" not in rendered
    written = [each for path in DIRECTORY.iterdir() for each in yaml.safe_load_all(path.read_text())]
    found = list(yaml.safe_load_all(rendered.replace(":other", ":local")))
    assert [each["kind"] for each in written if each not in found] == ["Kustomization"]


def test_the_machines_can_find_each_other_before_they_are_ready() -> None:
    store = find("StatefulSet", "madkv")["spec"]
    service = find("Service", store["serviceName"])["spec"]
    assert (service["clusterIP"], service["publishNotReadyAddresses"]) == ("None", True)
    assert store["podManagementPolicy"] == "Parallel"


@pytest.mark.parametrize("name", ["kubernetes", "kubernetes-trial"])
def test_applying_a_manifest_stops_no_machine(name: str) -> None:
    """Without the null, Kubernetes refuses to apply it to a StatefulSet that has had the default strategy."""
    [store] = [each for each in yaml.safe_load_all(render(ROOT / "contrib" / name)) if each["kind"] == "StatefulSet"]
    assert store["spec"]["updateStrategy"] == {"type": "OnDelete", "rollingUpdate": None}


def test_each_selector_selects_only_its_own_pods() -> None:
    """The disruption budget would miscount if it also selected the pods of the backup."""
    for resource in resources():
        if selector := resource["spec"].get("selector"):
            selected = [each for each in workloads() if selects(selector.get("matchLabels", selector), each)]
            assert [each["metadata"]["name"] for each in selected] == [resource["metadata"]["name"]]
    assert find("PodDisruptionBudget", "madkv")["spec"]["maxUnavailable"] == 1


def test_every_pod_meets_the_restricted_security_standard_and_is_read_only() -> None:
    for workload in workloads():
        spec = template_of(workload)["spec"]
        assert spec["securityContext"]["runAsNonRoot"] and not spec["automountServiceAccountToken"]
        assert spec["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        for container in containers_of(spec):
            assert container["securityContext"] == {
                "readOnlyRootFilesystem": True,
                "allowPrivilegeEscalation": False,
                "capabilities": {"drop": ["ALL"]},
            }


def test_outside_the_store_only_the_enrolment_sees_a_secret_and_only_its_own() -> None:
    seen = {}
    for workload in workloads():
        spec = template_of(workload)["spec"]
        volumes = {each["name"]: set(secrets_of(each)) for each in spec["volumes"]}
        for container in containers_of(spec):
            if names := {name for each in container.get("volumeMounts", []) for name in volumes.get(each["name"], ())}:
                seen[workload["metadata"]["name"], container["name"]] = names
    assert seen == {
        ("madkv", "madkv"): {"madkv-store", "madkv-web", "madkv-backup"},
        ("web", "certificate"): {"madkv-web"},
        ("madkv-backup", "certificate"): {"madkv-backup"},
    }
    assert "Secret" not in {each["kind"] for each in resources()}


def test_an_operator_can_delete_backups_from_a_full_volume() -> None:
    """The job deletes neither the latest backup nor other files, so it cannot always make room by itself."""
    [reader] = containers_of(template_of(find("Deployment", "madkv-backup-reader"))["spec"])
    assert reader["volumeMounts"] == [{"name": "backups", "mountPath": "/backups"}]


@pytest.mark.timeout(600)
@pytest.mark.parametrize("family", ["IPv4", "IPv6"])
def test_the_pods_serve_through_an_update_a_lost_volume_and_a_restore(family: str, tmp_path: Path) -> None:
    need("kubectl", "network namespaces")
    # If this test is stopped, the end of the PID namespace ends every pod.
    unshare = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
    command = [*unshare, sys.executable, "-m", "tests.containers.pods", tmp_path, family]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "was restored" in done.stdout


def test_the_deadlines_allow_for_100_gb_in_50_partitions() -> None:
    """The disk reads 1,400 scattered pages a second. A backup reads all pages, and a start those of each log."""
    bytes_per_second = 1400 * 4096
    job = find("CronJob", "madkv-backup")["spec"]["jobTemplate"]["spec"]
    assert 2.5 * 100e9 / bytes_per_second < job["activeDeadlineSeconds"] < 24 * 3600
    [machine] = template_of(find("StatefulSet", "madkv"))["spec"]["containers"]
    probe = machine["startupProbe"]
    assert 50 * (128 << 20) / bytes_per_second < probe["periodSeconds"] * probe["failureThreshold"]
