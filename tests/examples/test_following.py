"""The controller of docs/use/controller.md, and the Node loop of docs/use/redis.md, work as their pages say."""

import re
import signal
import subprocess
import textwrap

import pytest

from madkv.client.blocking import BlockingClient
from tests.examples.running import DEFAULT_ADDRESS, reader_environment
from tests.processes import ROOT, Process
from tests.waiting import wait_until
from tools.harness.gateway import running_gateway

PAGE = (ROOT / "docs/use/controller.md").read_text()


def output_of(line, directory, **variables):
    environment = reader_environment() | variables
    done = subprocess.run(["bash", "-ec", line], cwd=directory, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_excerpts_are_those_of_the_example():
    source = "".join(path.read_text() for path in ROOT.glob("examples/*controller.py"))
    excerpts = re.findall(r"```py\n(.*?)```", PAGE, re.S)
    assert excerpts
    for excerpt in excerpts:
        assert any(textwrap.indent(excerpt, " " * width) in source for width in (0, 4)), excerpt


@pytest.mark.gate
def test_the_controller_passes_its_own_tests(tmp_path):
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    assert "PASSED (successes=5)" in output_of(re.findall(r"```sh\n(.*?)```", PAGE, re.S)[-1], tmp_path)


@pytest.mark.slow
def test_the_controller_prints_the_transcript_and_resumes_after_a_kill(machine, tmp_path):
    section = PAGE.partition("## Run it\n")[2].partition("\n## ")[0]
    (start,) = re.findall(r"```sh\n(.*?)```", section, re.S)
    (transcript,) = re.findall(r"```console\n(.*?)```", section, re.S)
    # With `exec`, a signal reaches the controller instead of its shell.
    command = ["bash", "-c", f"exec env {start.replace(DEFAULT_ADDRESS, machine.address)}"]

    def total_while_running(controller):
        assert controller.is_running, controller.output
        return store.get("usage/total")

    with BlockingClient(machine.address) as store:
        with Process(command, reader_environment()) as controller:
            wait_until(lambda: total_while_running(controller))
            for line, printed in re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", transcript, re.M):
                if "usage/" in line:
                    wait_until(lambda: store.count(prefix="usage/log/") == 4)
                # The variable stands in for the default address of the `madkv` command.
                assert output_of(line, tmp_path, MADKV_ADDRESS=machine.address).splitlines() == printed.splitlines()
            controller.signal(signal.SIGKILL)
        store.put("volumes/b", "6")
        with Process(command, reader_environment()) as controller:
            wait_until(lambda: total_while_running(controller) == b"6")
        assert [entry for _, entry in store.scan(prefix="usage/log/")][3:] == [b"a -10", b"b +1"]


@pytest.mark.slow
@pytest.mark.parametrize("machine", ["plaintext"], indirect=True)
def test_the_node_loop_resumes_from_a_position_that_it_has_printed(machine, node_project, tmp_path):
    (code,) = re.findall(r"```javascript\n(.*?)```", (ROOT / "docs/use/redis.md").read_text(), re.S)
    script = node_project / "watch.mjs"
    with (
        BlockingClient(machine.address) as store,
        running_gateway(machine.address, tmp_path / "gateway.log", "--prefix", "web/") as gateway,
    ):
        script.write_text(code.replace("6379", str(gateway.port)))
        store.put("web/job/7", "ada")
        with Process(["node", str(script)]) as first:
            first.wait_for("^position ")
            store.put("web/job/8", "bob")
            wait_until(lambda: re.search(r"bob\nposition ", first.output))
        changes = [line for line in first.lines["stdout"] if not line.startswith("position ")]
        assert changes == ["start null null", "set job/7 ada", "set job/8 bob"]
        store.delete("web/job/7")
        with Process(["node", str(script), first.output.split()[-1]]) as second:
            second.wait_for("^position ")
        assert second.output.startswith("del job/7 null\nposition ")
