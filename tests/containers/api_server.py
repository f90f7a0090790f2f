"""Runs `replace-pods` with the real kubectl, against a stand-in for the Kubernetes API server on loopback."""

import json
import os
import shutil
import subprocess
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Protocol
from urllib.parse import parse_qs, urlsplit

import attrs

from tests.containers.manifests import Resource, find, template_of
from tests.processes import ROOT

NEWEST = "madkv-new"
"""The revision of the applied manifest."""
GENERATION = 2
SECONDS_MAX = 300
PODS = "/api/v1/namespaces/default/pods"
STATEFUL_SET = "/apis/apps/v1/namespaces/default/statefulsets/madkv"
APPS = {"groupVersion": "apps/v1", "version": "v1"}


@attrs.define
class PodState:
    """What Kubernetes reports of a pod."""

    name: str
    revision: str = "madkv-old"
    is_started: bool | None = True
    """None while the pod is `Pending`."""
    is_ready: bool = True
    is_terminating: bool = False


class Backend(Protocol):
    """The controller and the pods behind the API."""

    replicas: int
    is_observed: bool
    """Whether the controller has seen the applied manifest."""

    def states(self) -> list[PodState]: ...
    def delete(self, name: str) -> None: ...
    def is_healthy(self, name: str) -> bool:
        """Return whether `madkv status` succeeds in a pod."""

    def sleep(self) -> bool:
        """Let time pass while the script sleeps. Return False to interrupt the script."""


def _resource_list(group_version: str, kind: str) -> Resource:
    resource = {"name": f"{kind.lower()}s", "singularName": kind.lower(), "kind": kind, "namespaced": True}
    resource["verbs"] = ["get", "list", "delete"]
    return {"kind": "APIResourceList", "groupVersion": group_version, "resources": [resource]}


DISCOVERY = {
    "/api": {"kind": "APIVersions", "versions": ["v1"]},
    "/api/v1": _resource_list("v1", "Pod"),
    "/apis": {"kind": "APIGroupList", "groups": [{"name": "apps", "versions": [APPS], "preferredVersion": APPS}]},
    "/apis/apps/v1": _resource_list("apps/v1", "StatefulSet"),
}


def _labels() -> dict[str, str]:
    return template_of(find("StatefulSet", "madkv"))["metadata"]["labels"]


def _pod(state: PodState) -> Resource:
    metadata = {"name": state.name, "labels": _labels() | {"controller-revision-hash": state.revision}}
    if state.is_terminating:
        metadata["deletionTimestamp"] = "2027-01-01T00:00:00Z"
    status: Resource = {"conditions": [{"type": "PodScheduled", "status": "True"}]}
    if state.is_started is not None:
        status["conditions"].append({"type": "Ready", "status": str(state.is_ready)})
        status["containerStatuses"] = [{"name": "madkv", "started": state.is_started}]
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "status": status}


def _stateful_set(backend: Backend) -> Resource:
    status = {"observedGeneration": GENERATION, "updateRevision": NEWEST}
    if not backend.is_observed:
        status = {"observedGeneration": GENERATION - 1, "updateRevision": "madkv-old"}
    metadata = {"name": "madkv", "generation": GENERATION}
    return find("StatefulSet", "madkv") | {
        "metadata": metadata,
        "spec": {"replicas": backend.replicas},
        "status": status,
    }


class _Server(HTTPServer):
    backend: Backend


class _Handler(BaseHTTPRequestHandler):
    server: _Server

    def do_GET(self) -> None:
        backend, url = self.server.backend, urlsplit(self.path)
        if url.path == STATEFUL_SET:
            self._respond(_stateful_set(backend))
        elif url.path == PODS:
            assert parse_qs(url.query)["labelSelector"] == [f"{name}={value}" for name, value in _labels().items()]
            self._respond({"apiVersion": "v1", "kind": "PodList", "items": list(map(_pod, backend.states()))})
        elif url.path.startswith("/status/"):
            self._respond({} if backend.is_healthy(url.path.removeprefix("/status/")) else None)
        elif url.path == "/sleep":
            self._respond({} if backend.sleep() else None)
        else:
            self._respond(DISCOVERY.get(url.path))

    def do_DELETE(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        name = urlsplit(self.path).path.removeprefix(f"{PODS}/")
        self.server.backend.delete(name)
        self._respond(_pod(PodState(name, is_terminating=True)))

    def _respond(self, body: Resource | None) -> None:
        self.send_response(HTTPStatus.NOT_FOUND if body is None else HTTPStatus.OK)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body or {}).encode())

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing."""


def _write_programs(directory: Path) -> None:
    """Redirect `sleep` to the backend, and also `kubectl exec`, which needs a streaming protocol."""
    kubectl = shutil.which("kubectl")
    programs = {
        "sleep": f"exec {kubectl} get --raw /sleep >/dev/null 2>&1",
        "kubectl": f'[ "$*" != "exec $2 -- madkv status" ] || set -- get --raw "/status/$2"\nexec {kubectl} "$@"',
    }
    for name, text in programs.items():
        (directory / name).write_text(f"#!/bin/sh\n{text}\n")
        (directory / name).chmod(0o755)


def replace_pods(backend: Backend, home: Path) -> subprocess.CompletedProcess[str]:
    """Run the script until it exits, or until the backend interrupts it. kubectl keeps its files in `home`."""
    home.mkdir(exist_ok=True)
    _write_programs(home)
    with _Server(("127.0.0.1", 0), _Handler) as server:
        server.backend = backend
        configuration = {
            "clusters": [{"name": "test", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "namespace": "default"}}],
            "current-context": "test",
        }
        (home / "config").write_text(json.dumps(configuration))
        variables = {"HOME": str(home), "KUBECONFIG": str(home / "config"), "PATH": f"{home}:{os.environ['PATH']}"}
        script = ROOT / "contrib/containers/replace-pods"
        serving = Thread(target=server.serve_forever, args=(0.05,))
        serving.start()
        try:
            return subprocess.run([script], env=variables, capture_output=True, text=True, timeout=SECONDS_MAX)
        finally:
            server.shutdown()
            serving.join()
