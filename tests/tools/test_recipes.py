"""The recipes as a user sees them in a terminal: listings, a testcase of each project, and Ctrl-C handling."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from madkv import BlockingClient
from madkv.system.ports import free_ports
from tests.processes import ROOT, free_address
from tests.shell.terminal import SECONDS_MAX, Terminal
from tests.waiting import wait_until

JUST = [str(Path(sys.executable).with_name("just")), "--justfile", str(ROOT / "Justfile")]
COMMON = "deps build clean kill server client service fuzz bench report"
COURSE_RECIPES = {
    "": "tree p1 p2 p3 utils",
    "p1": f"{COMMON} test1 test2 test3 test4 test5 testcase",
    "p2": f"{COMMON} manager",
    "p3": f"{COMMON} manager",
    "utils": "build clean ycsb",
}
NODE_IS_UP = r"reactor class: .*\n.+\n"
"""The first log line after twistd's banner."""


def just(*arguments):
    return subprocess.run([*JUST, *arguments], capture_output=True, text=True, check=True).stdout


def listed(text):
    return set(re.findall(r"^    (\w+)", text, re.M))


@pytest.mark.parametrize("module", COURSE_RECIPES)
def test_a_listing_shows_the_recipes_of_the_course(module):
    assert listed(just(*module.split())) >= set(COURSE_RECIPES[module].split())


def test_a_hidden_recipe_is_a_helper():
    top = json.loads(just("--dump", "--dump-format", "json"))
    recipes = [recipe for module in (top, *top["modules"].values()) for recipe in module["recipes"].values()]
    # Old versions of `just` report only the attribute.
    hidden = [each for each in recipes if each["private"] or "private" in each["attributes"]]
    assert {each["name"] for each in hidden} == {"default", "_test"}


@pytest.mark.parametrize(("module", "names"), [("", {"sim"}), ("sim", {"lab", "tour", "exercise"})])
def test_the_teaching_recipes_are_listed_under_learning(module, names):
    assert listed(just(*module.split()).partition("[learning]\n")[2].partition("\n\n")[0]) >= names


@pytest.mark.parametrize(
    "recipe", ["p1::test1 {address}", "p2::test1", pytest.param("p3::test1", marks=pytest.mark.gate)]
)
def test_a_course_testcase_passes_on_real_processes(recipe, server):
    done = subprocess.run([*JUST, *recipe.format(address=server.address).split()], capture_output=True, text=True)
    assert (done.returncode, done.stdout.splitlines()[-1:]) == (0, ["Testcase 1: PASSED"]), done.stdout + done.stderr
    from tools.bench.report import excerpt  # At the top, it would make every worker import matplotlib.

    assert "lines omitted" not in "".join(excerpt(done.stdout)), "the report would lack some steps"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "ready"),
    [
        ("start --dir {data} {address}", "serving on"),
        ("sim::lab open=no", r"http://127\.0\.0\.1:\d+"),
        ("p1::server {address}", NODE_IS_UP),
        ("p1::service {address}", NODE_IS_UP),
        ("p2::manager {port} {address} {data} --bind 127.0.0.1", NODE_IS_UP),
        ("p2::service m 127.0.0.1:{port} {address} {data} --bind 127.0.0.1", NODE_IS_UP),
        ("p3::manager 0 {port} {p2p} none 1 {address} {data} --bind 127.0.0.1", NODE_IS_UP),
        ("p3::server 0 0 {address} {port} {p2p} none {data} --bind 127.0.0.1", NODE_IS_UP),
    ],
)
def test_ctrl_c_stops_a_foreground_recipe_without_an_error(tmp_path, command, ready):
    port, p2p = free_ports(2)
    arguments = command.format(data=tmp_path / "data", address=free_address(), port=port, p2p=p2p).split()
    with Terminal([*JUST, *arguments], tmp_path) as terminal:
        try:
            terminal.wait_for(ready)
        finally:
            terminal.type("\x03")
        assert terminal.process.wait(SECONDS_MAX) == 128 + signal.SIGINT
        assert not re.search("error|Traceback", terminal.read_rest())


@pytest.mark.gate
@pytest.mark.parametrize(("options", "is_in_shell"), [("", False), ("--secure", False), ("--secure", True)])
def test_a_node_exits_when_its_window_closes(tmp_path, options, is_in_shell):
    """With TLS, any other SIGHUP reloads the certificates."""
    command = [*JUST, "start", "--dir", str(tmp_path / "data"), free_address(), *options.split()]
    with Terminal(["bash", "--norc"] if is_in_shell else command, tmp_path) as terminal:
        if is_in_shell:
            terminal.type(shlex.join(command) + "\r")
        terminal.wait_for("serving on")
        children = psutil.Process(terminal.process.pid).children(recursive=True)
        (node,) = (each for each in children if "madkv.cli" in each.cmdline())
        try:
            if options:
                certificate = tmp_path / "data" / "tls" / "client.pem"
                before = certificate.read_bytes()
                node.send_signal(signal.SIGHUP)
                wait_until(lambda: certificate.read_bytes() != before)
            terminal.hang_up()
            node.wait(SECONDS_MAX)
        finally:
            with suppress(psutil.NoSuchProcess):
                node.kill()


@pytest.mark.gate
def test_a_node_under_nohup_survives_a_hangup():
    command = ["nohup", *JUST, "p1::server", "listen=127.0.0.1:0"]
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, start_new_session=True, text=True, **streams) as job:
        try:
            address = next(line.split()[-1] for line in job.stdout if "serving clients on" in line)
            os.killpg(job.pid, signal.SIGHUP)
            with BlockingClient(address, timeout=SECONDS_MAX) as client:
                assert client.get("key") is None
        finally:
            os.killpg(job.pid, signal.SIGKILL)
