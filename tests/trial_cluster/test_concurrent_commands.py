"""Concurrent `madkv cluster` commands on the same directory."""

import subprocess
from pathlib import Path

import psutil
import pytest

from tests.processes import ROOT, madkv_command
from tools.harness.cluster import Cluster

pytestmark = pytest.mark.slow

SECONDS_MAX = 120


def test_two_concurrent_starts_create_one_cluster(tmp_path: Path) -> None:
    """The second start waits, then finds the cluster. Both track all its processes, and nothing is leaked."""
    root = tmp_path / "cluster"
    up = madkv_command("cluster", "up", f"--root={root}", "--partitions=1", "--rf=1", "--managers=1")
    ups = [
        subprocess.Popen(up, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) for _ in range(2)
    ]
    try:
        said = [each.communicate(timeout=SECONDS_MAX)[0] for each in ups]
        assert [each.returncode for each in ups] == [0, 0], said
        assert sum("the cluster exists already" in each for each in said) == 1
        cluster = Cluster.load(root)
        running = [cluster.pid(node) for node in cluster.shape.nodes()]
        assert len(running) == 2 and all(map(psutil.pid_exists, running))
    finally:
        down = subprocess.run(madkv_command("cluster", "down", f"--root={root}"), cwd=ROOT, timeout=SECONDS_MAX)
    assert down.returncode == 0
    lines = [process.info["cmdline"] or [] for process in psutil.process_iter(["cmdline"])]
    assert not any(str(root) in word for line in lines for word in line) and not root.exists()
