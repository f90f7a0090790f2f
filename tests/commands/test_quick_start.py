"""The README's quick start, outside the checkout, after installing a wheel or a Git URL with its dependencies."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from madkv.host.ports import free_ports
from madkv.model.addresses import ADDRESS_VARIABLE, DEFAULT_ADDRESS
from tests.commands.catalog import python_examples
from tests.commands.installation import run, user_environment
from tests.needs import need
from tests.processes import ROOT, Process
from tools.common.checkout import copy_checkout

pytestmark = pytest.mark.ci

README = ROOT / "README.md"
PIP = sys.executable, "-m", "pip", "--disable-pip-version-check"


def wheel(source: Path) -> str:
    run(*PIP, "wheel", "--no-deps", "--wheel-dir", source.parent, ".", cwd=source)
    (path,) = source.parent.glob("madkv-*.whl")
    return str(path)


def git_url(source: Path) -> str:
    need("git")
    run("git", "init", cwd=source)
    run("git", "add", ".", cwd=source)
    author = "-c", "user.name=Ada", "-c", "user.email=ada@example.org", "-c", "commit.gpgsign=false"
    run("git", *author, "commit", "--message", "Copy the working tree", cwd=source)
    return f"git+{source.as_uri()}"


@pytest.mark.parametrize("package", [wheel, git_url])
def test_the_quick_start_works_after_installation(package, tmp_path: Path) -> None:
    source, programs, home = tmp_path / "source", tmp_path / "venv/bin", tmp_path / "home"
    home.mkdir()
    copy_checkout(source)
    run(sys.executable, "-m", "venv", "--without-pip", programs.parent, cwd=home)
    run(*PIP, "--python", programs / "python", "install", "--no-compile", package(source), cwd=home)
    source.rename(tmp_path / "moved")  # nothing may refer to it

    address = f"127.0.0.1:{free_ports(1)[0]}"  # the default port may be in use
    environment = user_environment() | {ADDRESS_VARIABLE: address}

    def output(program: str, *words: str) -> str:
        command = [programs / program, *words]
        return subprocess.check_output(command, cwd=home, env=environment, text=True, timeout=120)

    commands = re.findall(r"^\$ (?:\.venv/bin/)?madkv (?!start)(.*)\n((?:(?![$`]).*\n)*)", README.read_text(), re.M)
    examples = python_examples(README)
    assert any(printed for _, printed in commands) and examples
    assert output("python", "-c", "import madkv; print(madkv.__file__)").startswith(str(programs.parent))
    with Process([programs / "madkv", "start", address, "--dir", home / "madkv-data"], environment) as store:
        store.wait_for(f"serving on {address}")
        for command, printed in commands:  # `get` adds the newline only on a terminal
            assert output("madkv", *shlex.split(command, comments=True)).splitlines() == printed.splitlines()
        for code in examples:
            port = address.partition(":")[2]  # The AMP script names it apart from the host.
            output("python", "-c", code.replace(DEFAULT_ADDRESS, address).replace(", 3777)", f", {port})"))
