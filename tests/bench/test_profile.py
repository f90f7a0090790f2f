"""The sampling profiler and its breakdown of CPU time by layer."""

import subprocess
import sys
from pathlib import Path

import pytest

from tools.bench.profile import LAYERS, OTHER, Sampled, layer_of
from tools.common.checkout import ROOT

pytestmark = pytest.mark.slow

REQUEST_PATH = ("client", "wire", "rpc", "node", "raft", "replica", "state", "storage", "server")
BUSY = """
import signal, time
def busy(seconds):
    ends = time.process_time() + seconds
    while time.process_time() < ends:
        pass
signal.raise_signal(signal.SIGUSR1)
busy(1.0)
signal.raise_signal(signal.SIGUSR2)
"""


@pytest.mark.parametrize("clock", ["cpu", "wall"])
def test_a_busy_function_is_found(tmp_path: Path, clock: str) -> None:
    """One second of work is attributed to the busy function, with the correct CPU time."""
    program, out = tmp_path / "busy.py", tmp_path / "samples"
    program.write_text(BUSY)
    command = [sys.executable, "-m", "tools.bench.sampler", str(out), clock, str(program)]
    subprocess.run(command, cwd=ROOT, check=True, timeout=60)
    sampled = Sampled.of(out)
    assert 0.9 < sampled.user + sampled.system < 1.5
    ticks = sum(count for _, _, _, count in sampled.ticks)
    busy = sum(count for _, file, function, count in sampled.ticks if (file, function) == (str(program), "busy"))
    assert ticks > 100 and busy > 0.9 * ticks


def test_every_file_on_the_request_path_has_a_layer() -> None:
    """Packages off the request path are exempt."""
    unassigned = {
        path.relative_to(ROOT / "madkv").as_posix()
        for path in (ROOT / "madkv").rglob("*.py")
        if layer_of(str(path)) == OTHER
    }
    for name in unassigned:
        assert name.split("/")[0] not in REQUEST_PATH, name
    assert len({layer for layer, _ in LAYERS}) == len(LAYERS)


def test_cpu_time_is_apportioned_by_ticks() -> None:
    sampled = Sampled(
        1.0, 0.3, 0.1, [("MainThread", "/x/madkv/raft/core.py", "step", 3), ("x", "/lib/json.py", "d", 1)]
    )
    assert sampled.cpu_us(1000) == {"raft": pytest.approx(300), OTHER: pytest.approx(100)}
