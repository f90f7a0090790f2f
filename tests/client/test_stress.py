"""Runs the stress test in stress.py, with and without TLS."""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from madkv.client.certificates import VARIABLES
from tests.certified import Certificates
from tests.processes import ROOT, ServerProcess

pytestmark = pytest.mark.slow

SEEDS = 30


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
def test_a_shared_client_stays_correct_under_threads_forks_signals_and_close(
    server: ServerProcess, tmp_path: Path, tls: bool
) -> None:
    env = dict(os.environ)
    env.pop("COVERAGE_PROCESS_CONFIG", None)  # coverage's locks are not safe against exceptions from signal handlers
    with ExitStack() as stack:
        if tls:
            certificates = Certificates(tmp_path, ["s0"])
            server = stack.enter_context(ServerProcess(*certificates.words("s0")))
            files = certificates.of("client")
            env.update(zip(VARIABLES, (files.ca, files.certificate, files.key), strict=True))
        command = [sys.executable, "-m", "tests.client.stress", server.address, str(int(tls)), str(SEEDS)]
        done = subprocess.run(command, cwd=ROOT, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout + done.stderr
    assert done.stdout.count("ok") == SEEDS
