"""`bench::gateway`."""

import pytest

from tests.gateway.running import run
from tests.needs import need


@pytest.mark.slow
def test_the_benchmark_prints_all_figures():
    need("redis-server", "redis-tools")
    done = run("tools.bench.gateway", "calls=200", "runs=1", "connections=20")
    assert all(part in done.stdout for part in ("INCR, 50 conn.", "CPU per limiter: ", "Memory: ", "bounds: ")), done
