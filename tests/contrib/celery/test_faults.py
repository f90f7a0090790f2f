"""A short run of `chaos::celery`."""

import subprocess
import sys

import pytest

from tests import SEED
from tests.processes import ROOT

pytestmark = pytest.mark.slow


def test_no_task_is_lost_when_workers_and_leaders_fail_and_the_queue_is_split():
    command = [sys.executable, "-m", "tools.faults.celery_tasks", "tasks=400", "rounds=1", "redis=no", f"seed={SEED}"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0 and "lost 0, stranded 0" in done.stdout, done.stdout + done.stderr
