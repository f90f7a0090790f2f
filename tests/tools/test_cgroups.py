"""New cgroups go below the process's own, in either version of cgroups."""

from pathlib import Path

import pytest

from tools.harness.cgroups import LEAF, MOUNTS, Cgroup, locate
from tools.harness.service import ServiceError


@pytest.mark.parametrize(
    ("controller", "memberships", "path", "is_v2"),
    [
        ("memory", "4:memory:/a/b\n1:cpu:/\n0::/c\n", "memory/a/b", False),
        ("cpu", "3:cpuset:/b\n2:cpu,cpuacct:/a:b\n", "cpu/a:b", False),
        ("memory", "0::/\n", "", True),
        ("memory", f"0::/a/{LEAF}\n", "a", True),
    ],
)
def test_the_own_cgroup_is_found(controller: str, memberships: str, path: str, is_v2: bool) -> None:
    assert locate(controller, memberships) == Cgroup(MOUNTS / path, is_v2)


def test_a_missing_controller_is_named() -> None:
    with pytest.raises(ServiceError, match="no cgroups for memory"):
        locate("memory", "1:cpu:/\n")


@pytest.mark.parametrize(
    ("is_v2", "cores", "files"),
    [
        (True, 0.1, {"cpu.max": "1000 10000"}),
        (True, None, {"cpu.max": "max 10000"}),
        (False, 0.1, {"cpu.cfs_quota_us": "1000", "cpu.cfs_period_us": "10000"}),
        (False, None, {"cpu.cfs_quota_us": "-1", "cpu.cfs_period_us": "10000"}),
    ],
)
def test_a_cpu_quota_is_set_or_lifted(tmp_path: Path, is_v2: bool, cores: float | None, files: dict[str, str]) -> None:
    Cgroup(tmp_path, is_v2).limit_cpu(cores)
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == files
