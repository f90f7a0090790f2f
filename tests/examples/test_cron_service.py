"""docs/use/twisted.md shows the cron service as it is, and its commands work in their order."""

import contextlib
import os
import re
import signal
import subprocess
import textwrap

import pytest

from tests.examples.running import DEFAULT_ADDRESS, reader_environment
from tests.processes import ROOT
from tests.waiting import wait_until
from tools.harness.ports import free_port_range

PAGE = (ROOT / "docs/use/twisted.md").read_text()


def test_the_excerpts_are_those_of_the_example():
    source = "".join(path.read_text() for path in ROOT.glob("examples/*cron.*"))
    excerpts = re.findall(r"```py\n(.*?)```", PAGE, re.S)
    assert excerpts
    for excerpt in excerpts:
        assert any(textwrap.indent(excerpt, " " * width) in source for width in range(0, 20, 4)), excerpt


@pytest.mark.slow
def test_the_commands_test_the_service_and_run_it_with_tls(tmp_path):
    def run(block):
        script = block.replace(DEFAULT_ADDRESS, address)
        done = subprocess.run(
            ["bash", "-ec", script],
            cwd=tmp_path,
            env=reader_environment(),
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def tokens(name):
        return [int(token) for token in re.findall(r"running report with token (\d+)", (tmp_path / name).read_text())]

    address = f"127.0.0.1:{free_port_range(1)}"
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    testing, starting_store, starting_copies, stopping = re.findall(r"```sh\n(.*?)```", PAGE, re.S)
    try:
        assert "PASSED (successes=1)" in run(testing)
        run(starting_store)
        run(starting_copies)
        wait_until(lambda: tokens("a.log"))
        assert not tokens("b.log")
        run(stopping)
        wait_until(lambda: tokens("b.log"))
        assert tokens("b.log")[0] > tokens("a.log")[-1]
    finally:
        for name in "a", "b", "store":
            with contextlib.suppress(FileNotFoundError):
                os.kill(int((tmp_path / f"{name}.pid").read_text()), signal.SIGTERM)
                wait_until(lambda name=name: not (tmp_path / f"{name}.pid").exists())
    assert not re.search(
        "Traceback|Unhandled|#critical", (tmp_path / "a.log").read_text() + (tmp_path / "b.log").read_text()
    )
