"""The wheel, installed outside the checkout: a cluster, certificates, clients and the daemons."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.needs import need
from tests.processes import ROOT, TWISTD, Process
from tools.common.checkout import copy_checkout

SECONDS_MAX = 200
PACKAGED = ("README.md", "madkv", "pyproject.toml", "setup.py", "twisted")

Run = Callable[..., subprocess.CompletedProcess[str]]
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the wheel from a copy, since stale build files in the checkout could leak into it."""
    copy, made = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("wheel")
    for name in PACKAGED:
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, copy / name, ignore=shutil.ignore_patterns("__pycache__", "dropin.cache"))
        else:
            shutil.copy(ROOT / name, copy)
    pip = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--no-index", "--no-build-isolation"]
    subprocess.run([*pip, "--wheel-dir", made, copy], check=True, timeout=SECONDS_MAX)
    (path,) = made.iterdir()
    return path


@pytest.fixture(scope="module")
def programs(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The `bin` directory of an environment with the wheel installed.

    Dependencies come from the running environment, but its editable install of the checkout is ignored.
    """
    environment = tmp_path_factory.mktemp("environment")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", environment], check=True, timeout=SECONDS_MAX)
    programs = environment / "bin"
    pip = [
        sys.executable,
        "-m",
        "pip",
        "--python",
        programs / "python",
        "install",
        "--quiet",
        "--no-deps",
        "--no-index",
    ]
    subprocess.run([*pip, wheel], check=True, timeout=SECONDS_MAX)
    (packages,) = environment.glob("lib/python*/site-packages")
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib") + "\n")
    shutil.copy(TWISTD, programs)
    return programs


@pytest.fixture
def run(programs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Run]:
    """Run the installed `madkv` in an empty directory. Any remaining cluster is stopped on teardown."""
    for name in [*os.environ]:
        if name.startswith(("MADKV_", "PYTHON", "COVERAGE")):
            monkeypatch.delenv(name)
    monkeypatch.setenv("PATH", f"{programs}:{os.environ['PATH']}")
    monkeypatch.chdir(tmp_path)

    def run(*words: str, given: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run(["madkv", *words], input=given, capture_output=True, text=True, timeout=SECONDS_MAX)

    yield run
    if Path("madkv-cluster").exists():
        run("cluster", "down")


def calls(run: Run, shell: str) -> list[str]:
    """Write and read a pair with the line client, using the connection options printed after `clients: `."""
    command, kind, *options = shell.split()
    assert (command, kind) == ("madkv", "shell")
    done = run("client", *options, given="PUT colour green\nGET colour\nSTOP\n")
    assert done.returncode == 0, done
    return done.stdout.splitlines()


def test_no_tools_are_installed(wheel: Path) -> None:
    names = [Path(name) for name in zipfile.ZipFile(wheel).namelist()]
    assert {name.parts[0] for name in names if not name.parts[0].endswith(".dist-info")} == {"madkv", "twisted"}
    assert Path("madkv/monitor/page/index.html") in names
    assert {Path("madkv/gateway/commands", name) for name in ("cjson.lua", "sandbox.lua")} <= {*names}


def test_every_module_of_the_checkout_can_be_imported_from_the_wheel(programs: Path) -> None:
    paths = (path.relative_to(ROOT).with_suffix("") for path in (ROOT / "madkv").rglob("*.py"))
    names = [".".join(path.parts) for path in paths]
    script = "import importlib, sys; print(*(importlib.import_module(name).__file__ for name in sys.argv[1:]))"
    done = subprocess.run([programs / "python", "-I", "-c", script, *names], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert len(names) > 200 and done.stdout.count(str(programs.parent)) == len(names)


def test_the_installed_command_operates_a_local_cluster(run: Run) -> None:
    up = run("cluster", "up", "--partitions", "1", "--managers", "1")
    assert up.returncode == 0, up.stderr
    (shell,) = re.findall(r"^clients: (.*)$", up.stdout, re.MULTILINE)
    assert calls(run, shell) == ["PUT colour not_found", "GET colour green", "STOP"]
    assert run("cluster", "kill-node", "s0.1").stdout == "killed s0.1\n"
    status = run("cluster", "status")
    assert status.returncode == 1 and re.search(r"^s0\.1 +down ", status.stdout, re.MULTILINE), status
    assert calls(run, shell) == ["PUT colour found", "GET colour green", "STOP"]
    assert run("cluster", "start-node", "s0.1").stdout == "s0.1 has caught up\n"
    assert run("cluster", "down").stdout == "ended; files removed\n"
    assert not Path("madkv-cluster").exists()


def test_the_installed_command_starts_a_tls_cluster(run: Run) -> None:
    up = run("cluster", "up", "--partitions", "1", "--managers", "1", "--rf", "1", "--tls")
    assert up.returncode == 0, up.stderr
    (shell,) = re.findall(r"^clients: (.*)$", up.stdout, re.MULTILINE)
    assert "--tls-cert" in shell
    assert calls(run, shell) == ["PUT colour not_found", "GET colour green", "STOP"]


def test_the_installed_command_issues_working_server_certificates(run: Run, programs: Path) -> None:
    assert run("certificates").returncode == 0
    server = [f"--tls-{name}={Path('tls', file).absolute()}" for name, file in
              (("ca", "ca.pem"), ("cert", "s0.pem"), ("key", "s0.key"))]  # fmt: skip
    with Process([programs / "python", programs / "twistd", "-n", "--pidfile=", "madkv-server", "--in-memory",
                  "--listen", "127.0.0.1:0", *server]) as process:  # fmt: skip
        address = process.wait_for(r"serving clients on (\S+)")[1]
        files = "--tls-ca tls/ca.pem --tls-cert tls/client.pem --tls-key tls/client.key"
        assert calls(run, f"madkv shell {files} --server {address}")[1:] == ["GET colour green", "STOP"]


def test_the_daemons_are_installed_as_twistd_plugins(run: Run, programs: Path) -> None:
    shown = subprocess.run([programs / "python", programs / "twistd", "--help"], capture_output=True, text=True)
    assert {"madkv-manager", "madkv-server", "madkv-start"} <= set(shown.stdout.split())


def test_the_source_distribution_has_the_manual_the_examples_and_the_units(tmp_path: Path) -> None:
    need("git")
    copy_checkout(source := tmp_path / "source")
    files = [path for top in ("docs", "examples", "contrib") for path in (source / top).rglob("*") if path.is_file()]
    build = "import sys, setuptools.build_meta as backend; backend.build_sdist(sys.argv.pop())"
    subprocess.run([sys.executable, "-c", build, tmp_path], cwd=source, check=True, timeout=SECONDS_MAX)
    (path,) = tmp_path.glob("*.tar.gz")
    with tarfile.open(path) as archive:
        modes = {each.name.partition("/")[2]: each.mode for each in archive}
    assert {"CHANGELOG.md", "LICENSE", *(str(each.relative_to(source)) for each in files)} <= modes.keys()
    assert modes["contrib/systemd/madkv-backup"] & 0o100
