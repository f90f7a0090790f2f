"""A short run of `chaos::gateway`."""

import pytest

from tests import SEED
from tests.gateway.running import run

pytestmark = pytest.mark.slow


def test_no_write_is_lost_or_repeated_when_leaders_are_killed():
    done = run("tools.faults.gateways", "kills=2", f"seed={SEED}")
    assert done.returncode == 0 and "Kill 2: " in done.stdout, done.stdout + done.stderr
