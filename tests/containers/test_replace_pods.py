"""The script that replaces the store's pods never stops a second one while one is down."""

from collections.abc import Collection
from pathlib import Path

import attrs
import pytest

from tests.containers.api_server import NEWEST, PodState, replace_pods
from tests.needs import need

pytestmark = pytest.mark.slow

IDLE_SLEEPS_MAX = 2
CRASHING = {"is_started": False, "is_ready": False}
PENDING = {"is_started": None, "is_ready": False}
UNREADY = {"is_ready": False}


class Controller:
    """A StatefulSet with `OnDelete`. Each sleep of the script takes a deleted pod one step towards being ready."""

    def __init__(self, replicas: int = 3, broken: Collection[str] = ()) -> None:
        """The pods in `broken` never start with the new manifest."""
        need("kubectl")
        self.replicas = replicas
        self.is_observed = False
        self.has_unnoticed_failure = False
        self.pods = {f"madkv-{number}": PodState(f"madkv-{number}") for number in range(replicas)}
        self.deletions: list[tuple[str, list[str]]] = []
        """Each deleted pod, with the others that were down at that time."""
        self._broken = broken
        self._steps: dict[str, list[PodState | None]] = {}
        self._idle_sleeps = 0

    def change(self, name: str, **fields: object) -> None:
        self.pods[name] = attrs.evolve(self.pods[name], **fields)

    def states(self) -> list[PodState]:
        return [self.pods[name] for name in sorted(self.pods)]

    def delete(self, name: str) -> None:
        up = {pod.name for pod in self.states() if pod.is_ready and not pod.is_terminating}
        self.deletions.append((name, sorted({f"madkv-{number}" for number in range(self.replicas)} - up - {name})))
        self.change(name, is_terminating=True)  # It stays ready meanwhile.
        last = PodState(name, NEWEST, **CRASHING) if name in self._broken else PodState(name, NEWEST)
        self._steps[name] = [None, PodState(name, NEWEST, **PENDING), last]

    def is_healthy(self, name: str) -> bool:
        return not self.has_unnoticed_failure

    def sleep(self) -> bool:
        self.is_observed = True
        self._idle_sleeps = 0 if any(self._steps.values()) else self._idle_sleeps + 1
        for name, steps in self._steps.items():
            if steps:
                self.pods.pop(name, None)
                if (state := steps.pop(0)) is not None:
                    self.pods[name] = state
        return self._idle_sleeps <= IDLE_SLEEPS_MAX


def test_each_pod_is_replaced_once_and_only_while_the_others_are_ready(tmp_path: Path) -> None:
    controller = Controller()
    for _ in range(2):
        done = replace_pods(controller, tmp_path)
        assert done.returncode == 0 and done.stdout.endswith("all 3 pods are up to date and ready\n"), done
        assert controller.deletions == [("madkv-2", []), ("madkv-1", []), ("madkv-0", [])]


@pytest.mark.parametrize("state", [CRASHING, PENDING, UNREADY], ids=["crashing", "pending", "unready"])
def test_a_pod_that_is_down_is_replaced_first(state: dict[str, object], tmp_path: Path) -> None:
    controller = Controller()
    controller.change("madkv-0", **state)
    assert replace_pods(controller, tmp_path).returncode == 0
    assert controller.deletions == [("madkv-0", []), ("madkv-2", []), ("madkv-1", [])]


def test_a_manifest_with_which_no_pod_starts_stops_only_one(tmp_path: Path) -> None:
    controller = Controller(broken=["madkv-0", "madkv-1", "madkv-2"])
    assert "waiting for 3 ready pods, instead of 2" in replace_pods(controller, tmp_path).stdout
    assert controller.deletions == [("madkv-2", [])]


@pytest.mark.parametrize("state", [{}, UNREADY], ids=["ready", "unready"])
def test_no_running_pod_is_stopped_while_another_stays_down(state: dict[str, object], tmp_path: Path) -> None:
    controller = Controller(broken=["madkv-0"])
    controller.change("madkv-0", **CRASHING)
    controller.change("madkv-1", **state)
    assert replace_pods(controller, tmp_path).returncode != 0
    assert [name for name, _ in controller.deletions] == ["madkv-0"]


def test_two_pods_that_are_down_do_not_wait_for_each_other(tmp_path: Path) -> None:
    controller = Controller(broken=["madkv-1"])
    for name in ("madkv-0", "madkv-1"):
        controller.change(name, **CRASHING)
    replace_pods(controller, tmp_path)
    assert [name for name, _ in controller.deletions] == ["madkv-1", "madkv-0"]


def test_no_pod_is_stopped_after_a_failure_that_kubernetes_has_not_noticed(tmp_path: Path) -> None:
    controller = Controller()
    controller.has_unnoticed_failure = True
    assert "waiting for a healthy store" in replace_pods(controller, tmp_path).stdout
    assert controller.deletions == []


def test_after_scaling_the_old_pods_wait_for_the_new_ones(tmp_path: Path) -> None:
    controller = Controller(replicas=5)
    controller.change("madkv-3", revision=NEWEST)
    del controller.pods["madkv-4"]
    assert "waiting for 5 ready pods, instead of 4" in replace_pods(controller, tmp_path).stdout
    assert controller.deletions == []
    controller.pods["madkv-4"] = PodState("madkv-4", NEWEST)
    assert replace_pods(controller, tmp_path).returncode == 0
    assert controller.deletions == [("madkv-2", []), ("madkv-1", []), ("madkv-0", [])]
