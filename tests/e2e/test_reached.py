"""IPv6-only clusters, and clusters with container-style host names, in private namespaces."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.needs import need
from tests.processes import ROOT

pytestmark = pytest.mark.slow

SECONDS_MAX = 300


@pytest.mark.parametrize("words", [("ipv6",), ("names", "tls")], ids=["IPv6 alone", "names with _ and --, and TLS"])
def test_clients_of_every_kind_find_the_next_leader(words: tuple[str, ...], tmp_path: Path) -> None:
    need("network namespaces")
    kind, *options = words
    command = ["unshare", "--net", "--mount", sys.executable, "-m", "tests.e2e.reached", kind, str(tmp_path), *options]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=SECONDS_MAX)
    assert done.returncode == 0, done.stdout + done.stderr
    names = ("line", "blocking", "Deferred", "asyncio")
    assert done.stdout.splitlines() == [f"{name} client: {when}" for when in ("before", "after") for name in names]
