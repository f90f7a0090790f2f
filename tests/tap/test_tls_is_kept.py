"""A separate daemon that has served with TLS does not serve without it, unless that is asked for by name."""

import sys

import pytest

from madkv.pki import authority
from madkv.system.ports import free_ports
from tests.processes import TWISTD, Process, madkv

pytestmark = pytest.mark.slow


@pytest.fixture
def manager(tmp_path):
    """Start a manager with further options, and return why it refuses; empty if it serves."""
    (port,) = free_ports(1)
    place = f"--managers=127.0.0.1:{port}", "--servers=127.0.0.1:1", "--server-rf=1"
    assert madkv("certificates", "--dir", tmp_path / "tls", *place).returncode == 0

    def start(*options, program=(str(TWISTD), "-n", "--pidfile=")):
        words = "--replica=0", f"--man-port={port}", "--servers=127.0.0.1:1", "--backer", str(tmp_path / "m")
        with Process([sys.executable, *program, "madkv-manager", "--bind=127.0.0.1", *words, *options]) as process:
            line = process.wait_for(r"madkv-manager: .*|leads")[0]
            return line if line.startswith("madkv-manager") else ""

    return start


@pytest.mark.gate
def test_only_insecure_turns_tls_off(manager, tmp_path):
    tls = authority.options_of(tmp_path / "tls", "m.0")
    assert manager() == manager(*tls) == ""
    assert "has served with TLS: pass --tls-ca" in manager()
    assert manager(*tls) == manager("--insecure") == manager() == ""


def test_a_recipe_does_not_turn_tls_off_unasked(manager, tmp_path):
    recipe = "-m", "tools.recipes.node", "run", "m.0"
    assert manager(*authority.options_of(tmp_path / "tls", "m.0"), program=recipe) == ""
    assert "has served with TLS" in manager(program=recipe)
    assert manager("--insecure", program=recipe) == ""
