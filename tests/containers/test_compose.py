"""The Compose file, and the verdicts of `./justw chaos::containers`, which runs it as a stage of CI."""

import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.needs import find_program, need
from tests.processes import ROOT
from tools.faults import containers
from tools.faults.containers import Write, violation
from tools.harness import base_image, engine

COMPOSE = yaml.safe_load((ROOT / "compose.yaml").read_text())


def test_every_service_is_restricted_and_publishes_only_on_loopback() -> None:
    for service in COMPOSE["services"].values():
        assert service["read_only"] and service["cap_drop"] == ["ALL"] and "user" not in service
        assert all(port.startswith("127.0.0.1:") for port in service.get("ports", []))


def test_no_log_can_fill_the_disk_of_the_volumes() -> None:
    """By default, Docker keeps all that a container prints, such as a line for each visitor of the example."""
    assert all("max-size" in service["logging"]["options"] for service in COMPOSE["services"].values())


def test_outside_the_store_only_the_enrolment_sees_a_secret_and_only_its_own() -> None:
    others = {name: each for name, each in COMPOSE["services"].items() if name not in containers.MACHINES}
    seen = {name: each["secrets"] for name, each in others.items() if "secrets" in each}
    assert seen == {"web-certificate": ["web"], "backup-certificate": ["backup"]}
    volumes = {volume.partition(":")[0] for each in others.values() for volume in each["volumes"]}
    assert volumes <= COMPOSE["volumes"].keys() - set(containers.MACHINES)


def test_git_ignores_the_secrets_and_the_backups() -> None:
    need("git", "history")
    files = [each["file"] for each in COMPOSE["secrets"].values()]
    files += ["web.secret", "pairs.backup", "backups/2026-12-27T104503Z.backup"]  # as the manual's commands write them
    assert subprocess.check_output(["git", "check-ignore", *files], cwd=ROOT, text=True).split() == files


@pytest.mark.parametrize(
    ("values_and_failures", "stored", "verdict"),
    [
        ([(1, 0), (2, 0)], 2, None),
        ([(1, 1), (3, 0)], 3, None),
        ([(1, 1), (2, 0)], 3, None),
        ([(1, 0), (2, 0), (2, 1), (3, 0)], 3, "a write was lost: the counter went from 2 to 2"),
        ([(1, 0), (3, 0)], 3, "a write was applied twice: the counter was 3 after 2 attempts"),
        ([(1, 0), (2, 0)], 1, "the store has 1, but 2 was acknowledged"),
        ([(1, 0), (2, 0)], 3, "the store has 3, but 2 was acknowledged"),
    ],
)
def test_lost_and_repeated_increments_are_found(
    values_and_failures: list[tuple[int, int]], stored: int, verdict: str | None
) -> None:
    assert violation([Write(value, failures, 0.1) for value, failures in values_and_failures], stored) == verdict


@pytest.mark.gate
@pytest.mark.parametrize(
    ("program", "reason"),
    [
        ("docker-compose", "this machine has no docker-compose"),
        ("unshare", "this machine refuses new namespaces: unshare says no"),
        ("dockerd", "the engine did not start: dockerd says no"),
    ],
)
def test_a_machine_that_cannot_run_an_engine_is_reported_as_a_skip(program: str, reason: str, tmp_path: Path) -> None:
    """Scripts that fail stand in for the engine's programs, so no engine starts."""
    need("network namespaces")
    for name in {*engine.PROGRAMS, *base_image.PROGRAMS, "docker-compose"} - {"ip", "unshare"} | {program}:
        (tmp_path / name).write_text(f"#!/bin/sh\necho {name} says no >&2\nexit 1\n")
        (tmp_path / name).chmod(0o755)
    for name in "ip", "unshare", "sh", "mkdir", "mount", "cat", "true":
        if name != program:
            (tmp_path / name).symlink_to(find_program(name))
    if program == "docker-compose":
        (tmp_path / program).unlink()
    (tmp_path / "madkv").mkdir()
    (tmp_path / "madkv" / base_image.cached_path().name).touch()
    command = [sys.executable, "-m", containers.__name__]
    variables = {"PATH": str(tmp_path), "XDG_CACHE_HOME": str(tmp_path)}
    done = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (containers.EXIT_SKIPPED, "")
    assert done.stdout.startswith(f"SKIPPED ./justw chaos::containers: {reason}")
