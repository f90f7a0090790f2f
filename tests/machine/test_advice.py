"""Messages that advise giving up a directory or a CA: each is provoked on real processes, and its advice followed."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from shutil import rmtree

import pytest

from madkv.client.blocking import BlockingClient
from madkv.node.process import EXIT_REMOVED
from tests.files import copy_directory
from tests.processes import ROOT, StoreProcess, free_address, madkv, madkv_refusal, status, wait_until_it_survives

pytestmark = pytest.mark.slow

Start = Callable[..., StoreProcess]
REJOIN = "on an empty directory, with --join or --peers"


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Return a function that starts a machine on a subdirectory of `tmp_path`."""
    with ExitStack() as stack:
        yield lambda name, *words: stack.enter_context(StoreProcess(tmp_path / name, *words))


@pytest.mark.gate
def test_a_machine_with_a_changed_secret_keeps_its_ca(
    tmp_path: Path, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new, tls = tmp_path / "old", tmp_path / "new", tmp_path / "a" / "tls"
    old.write_text("0123456789abcdef" * 2)
    new.write_text("fedcba9876543210" * 2)
    monkeypatch.setenv("MADKV_CERTIFICATES", str(tls))
    assert madkv("start", free_address(), "--dir", tmp_path / "a", "--secret-file", old, "--prepare").returncode == 0
    ca = (tls / "ca.pem").read_bytes()

    line = madkv_refusal(1, "start", "--dir", tmp_path / "a", "--secret-file", new)
    assert line.startswith(f"--secret-file does not match the CA in {tls}: put the previous secret back, or omit the")
    assert line.index("`madkv new-ca --secret-file FILE`") < line.index(f"Move {tls} away only if all machines")
    assert start("a").stop() == 0
    machine = start("a", "--secret-file", old)
    assert (tls / "ca.pem").read_bytes() == ca

    done = madkv("new-ca", "--managers", machine.address, "--secret-file", new)
    assert done.returncode == 0, done.stderr
    assert machine.stop() == 0
    assert start("a", "--secret-file", new).cluster == machine.cluster


def test_each_remedy_for_a_machines_directory_restores_the_store(tmp_path: Path, start: Start) -> None:
    first = start("a")
    join = "--join", first.address
    start("b", *join)
    third = start("c", *join)
    wait_until_it_survives(first.address)
    with BlockingClient(first.address) as client:
        client.put(b"k", b"v")
    address, root = third.address, tmp_path / "c"
    assert third.stop() == 0

    # A node's directory was moved away.
    (root / "s0.2").rename(tmp_path / "moved")
    line = madkv_refusal(1, "start", "--dir", root)
    assert "put it back if it was moved, but never use an older copy. If it is lost, `madkv remove`" in line
    (tmp_path / "moved").rename(root / "s0.2")

    # The machine is started on the wrong directory.
    line = madkv_refusal(1, "start", address, "--dir", tmp_path / "wrong", *join)
    assert "on another disk. Start that machine on its original directory" in line
    assert line.endswith("If it uses an invitation, it then needs a new one")

    # A copy is started while the original runs.
    copy_directory(root, tmp_path / "copy")
    third = start("c")
    line = madkv_refusal(1, "start", free_address(), "--dir", tmp_path / "copy")
    assert line.endswith("To move the original here, stop it, and replace this whole data directory with a new copy")
    assert third.stop() == 0
    rmtree(tmp_path / "copy")
    copy_directory(root, tmp_path / "copy")
    third = start("copy")
    wait_until_it_survives(first.address)
    assert third.stop() == 0

    # The disk of one node is retired, although a machine's nodes can only be replaced together.
    advice = f"run `madkv remove {address}`, then start that machine {REJOIN}"
    assert madkv("replace-disk", "s0.2", "--managers", first.address).stdout.endswith(f"is retired: {advice}\n")
    assert f"unwell: the disk of s0.2 was retired: {advice}" in status(first.address)
    assert madkv("start", "--dir", tmp_path / "copy").stderr.endswith(f"was retired by replace-disk: {advice}\n")
    assert madkv("remove", address, "--managers", first.address).returncode == 0
    line = madkv("start", "--dir", tmp_path / "copy")
    assert line.returncode == EXIT_REMOVED and line.stderr.endswith(f"to join again, start it {REJOIN}\n")
    assert start("empty", *join).cluster == first.cluster
    wait_until_it_survives(first.address)
    with BlockingClient(first.address) as client:
        assert client.get(b"k") == b"v"


@pytest.mark.parametrize(
    ("module", "program", "needs", "package", "extra"),
    [
        (
            "prometheus_client",
            "from madkv.cli import main; sys.exit(main(['start', '--http', '0']))",
            "madkv start: --http",
            "prometheus-client",
            "http",
        ),
        ("django", "import madkv.contrib.django", "ModuleNotFoundError: madkv.contrib.django", "Django", "django"),
        ("limits", "import madkv.contrib.limits", "ModuleNotFoundError: madkv.contrib.limits", "limits", "limits"),
    ],
)
def test_a_missing_package_is_reported_with_its_option_and_extra(
    tmp_path: Path, module: str, program: str, needs: str, package: str, extra: str
) -> None:
    command = [sys.executable, "-c", f"import sys; sys.modules[{module!r}] = None; {program}"]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert done.stderr.splitlines()[-1] == (
        f"{needs}: the package {package} is not installed: run `pip install -e '.[{extra}]'` "
        "in the checkout of MadKV (for a deployment, omit -e)"
    )
    assert f'"{extra}": ' in (ROOT / "setup.py").read_text()
