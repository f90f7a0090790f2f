"""Every clone of a client acts as a new client. Each cloning method runs in its own process (copying.py)."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.needs import need
from tests.processes import ServerProcess

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).with_name("copying.py")


WAYS = [(face, way) for face in ("asyncio", "deferred") for way in ("forks", "namespaces", "images", "copies")]


@pytest.mark.gate
@pytest.mark.parametrize(("face", "way"), [*WAYS, ("asyncio", "calls in flight")])
def test_clones_of_a_client_act_as_separate_clients(face: str, way: str, server: ServerProcess) -> None:
    if way == "namespaces":
        if not hasattr(os, "unshare"):
            pytest.skip("os.unshare needs Linux")
        need("network namespaces")
    program = [sys.executable, PROGRAM, face, way, server.address, f"copies.{face}.{way}"]
    done = subprocess.run(program, capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr, done.returncode) == ("1\n", "", 0)
