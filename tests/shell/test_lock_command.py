"""`madkv lock`, as invoked by scripts and service managers."""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from madkv.client.blocking import BlockingClient
from madkv.errors import LockTaken
from madkv.shell.descendants import _listed_by_linux, _listed_by_ps
from tests.needs import need
from tests.processes import ROOT, Process, ServerProcess, free_address, madkv_command
from tests.shell.terminal import Terminal
from tests.waiting import wait_until
from tools.harness import forking

pytestmark = pytest.mark.slow

NAME = "lock-command"
IN_OWN_SESSION = sys.executable, "-c", "import os, sys; os.setsid(); os.execv(sys.argv[1], sys.argv[1:])"
"""Starts a command in its own session with no terminal, as a service manager does."""


FAMILY = """
import os, signal, time

signal.signal(signal.SIGTERM, signal.SIG_IGN)
name = "command"
if not os.fork():
    name = "child"
elif not os.fork():
    os.setsid()
    if os.fork():
        os._exit(0)
    name = "daemon"
os.write(1, f"{name} {os.getpid()}\\n".encode())
time.sleep(600)
"""
"""A command that spawns a child, and a daemon in its own session. All print their PIDs and ignore SIGTERM."""


def killed_of(pids: list[int]) -> list[int]:
    """Kill any of these processes that are still running, and return the ones killed."""
    killed = []
    for pid in pids:
        try:
            if psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
                os.kill(pid, signal.SIGKILL)
                killed.append(pid)
        except psutil.NoSuchProcess:
            pass
    return killed


@pytest.fixture
def store(server: ServerProcess) -> Iterator[BlockingClient]:
    with BlockingClient(server.address) as client:
        yield client


def command(server: ServerProcess, *words: str) -> list[str]:
    return [sys.executable, "-m", "madkv.cli", "lock", NAME, "--server", server.address, *words]


def run(server: ServerProcess, *words: str) -> "subprocess.CompletedProcess[str]":
    return forking.run(command(server, *words), cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.gate
def test_a_command_runs_with_the_lock_and_returns_its_status(server: ServerProcess, store: BlockingClient) -> None:
    """The command receives its own options, and the lock's fencing token."""
    script = "import os, sys; print(os.environ['MADKV_LOCK_TOKEN'], *sys.argv[1:]); sys.exit(7)"
    done = run(server, "--", sys.executable, "-c", script, "--wait", "-h", "--", "x")
    token, *rest = done.stdout.split()
    assert (done.returncode, done.stderr, rest) == (7, "", ["--wait", "-h", "--", "x"])
    assert store.lock_holder(NAME.encode()) is None
    with store.lock(NAME.encode()) as lock:
        assert lock.token > int(token) > 0


@pytest.mark.gate
def test_each_failure_has_its_own_exit_status(server: ServerProcess, store: BlockingClient, tmp_path: Path) -> None:
    taken = f"madkv: the lock {NAME} is taken: me\n"
    with store.lock(NAME.encode(), value=b"me"):
        done = run(server, "--wait", "0", "--", "true")
        assert (done.returncode, done.stderr) == (124, taken)
    done = run(server, "--seconds", "0", "--", "true")
    assert (done.returncode, done.stderr) == (125, "madkv: seconds must be 1 to 86,400; it is 0.0\n")
    (tmp_path / "file").touch()
    for words, status in ((tmp_path / "file", 126), (tmp_path / "none", 127)):
        done = run(server, "--", str(words))
        assert done.returncode == status
        assert done.stderr.startswith(f"madkv: cannot run {words}: ")
    assert run(server, "--", "sh", "-c", "kill -KILL $$").returncode == 128 + signal.SIGKILL


def test_the_wait_ends_while_the_store_is_down() -> None:
    """Otherwise cron jobs would pile up during an outage, and all run in sequence afterwards."""
    nobody = free_address()
    words = madkv_command("lock", NAME, "--managers", nobody, "--wait", "0", "--", "echo", "ran")
    with Process(words) as process:
        assert process.wait() == 125
        waits, refuses = process.lines["stderr"]
        assert waits.startswith(f"madkv: waiting for the manager at {nobody}: ")
        assert refuses.startswith(f"madkv: cannot get the lock {NAME}: ")
        assert process.lines["stdout"] == []


@pytest.mark.gate
@pytest.mark.parametrize(
    ("number", "script"),
    [(signal.SIGTERM, "sleep 60 & echo ready; wait"), (signal.SIGINT, "echo ready; exec sleep 60")],
)
def test_signals_reach_the_command_and_its_children(
    server: ServerProcess, store: BlockingClient, number: int, script: str
) -> None:
    """The test waits for EOF on the output, which a surviving child would keep open."""
    with Process([*IN_OWN_SESSION, *command(server, "--", "sh", "-c", script)]) as process:
        process.wait_for("ready")
        assert store.lock_holder(NAME.encode()) is not None
        process.signal(number)
        assert process.wait() == 128 + number
    assert store.lock_holder(NAME.encode()) is None


def test_a_signal_that_nohup_ignores_does_not_reach_the_command(server: ServerProcess) -> None:
    words = command(server, "--", "sh", "-c", "echo ready; exec sleep 60")
    with Process(["nohup", *IN_OWN_SESSION, *words]) as process:
        process.wait_for("ready")
        process.signal(signal.SIGHUP)
        process.signal(signal.SIGTERM)
        assert process.wait() == 128 + signal.SIGTERM


def test_a_command_that_runs_as_another_user_keeps_its_lock(server: ServerProcess) -> None:
    """The kernel does not allow `madkv lock` to forward a signal."""
    refusing = """
import os, sys
from madkv.cli import main
def refuse(*_): raise PermissionError(1, "Operation not permitted")
os.killpg = refuse
sys.exit(main(sys.argv[4:]))
"""
    words = command(server, "--", "sh", "-c", "kill -TERM $PPID; exit 7")
    with Process([*IN_OWN_SESSION, sys.executable, "-c", refusing, *words]) as process:
        assert process.wait() == 7
        assert process.lines["stderr"] == ["madkv: cannot send SIGTERM to the command: it runs as another user"]


@pytest.mark.gate
def test_the_command_does_not_outlive_its_lock(server: ServerProcess, store: BlockingClient) -> None:
    """The command ignores SIGTERM, and an operator deletes the lock.

    A renewal must notice that within a third of the TTL. Otherwise the command is terminated before the loss is known.
    """
    script = 'trap "" TERM; echo ready; while :; do sleep 0.1; done'
    with Process([*IN_OWN_SESSION, *command(server, "--seconds", "5", "--", "sh", "-c", script)]) as process:
        process.wait_for("ready")
        store.delete(NAME.encode())
        assert process.wait() == 125
        lost, ending = (
            f"madkv: the lock {NAME} was lost",
            f"madkv: the lock {NAME} may be lost: terminating the command",
        )
        assert process.lines["stderr"] == [lost, ending]


def test_a_command_that_ends_before_the_loss_of_its_lock_is_noticed_fails(server: ServerProcess) -> None:
    script = f"import madkv; madkv.BlockingClient({server.address!r}).delete({NAME!r})"
    words = command(server, "--seconds", "3600", "--", sys.executable, "-c", script)
    with Process([*IN_OWN_SESSION, *words]) as process:
        assert process.wait() == 125
        (line,) = process.lines["stderr"]
        assert line.startswith(f"madkv: the lock {NAME} was lost")


def test_ctrl_c_at_a_terminal_reaches_the_command_once(server: ServerProcess, tmp_path: Path) -> None:
    """The terminal delivers SIGINT itself. A duplicate from `madkv lock` would arrive before the next signal."""
    script = """
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM})
print("ready")
signal.sigwait({signal.SIGINT})
print("interrupted")
signal.sigwait({signal.SIGTERM})
print(f"{1 + len(signal.sigpending())} in all")
"""
    with Terminal(command(server, "--", sys.executable, "-c", script), tmp_path) as terminal:
        terminal.wait_for("ready")
        terminal.process.send_signal(signal.SIGSTOP)
        terminal.type("\x03")
        terminal.wait_for("interrupted")
        terminal.process.send_signal(signal.SIGTERM)
        terminal.process.send_signal(signal.SIGCONT)
        terminal.wait_for("1 in all")
        assert terminal.process.wait(60) == 0


@pytest.mark.gate
@pytest.mark.parametrize("killed", ["front", "keeper", "group"])
def test_no_process_of_the_command_runs_beside_the_next_holder(
    server: ServerProcess, store: BlockingClient, killed: str
) -> None:
    """Either one of the `madkv lock` processes is killed, or the whole process group that the user started."""
    words = command(server, "--seconds", "5", "--", sys.executable, "-c", FAMILY)
    with Process([*IN_OWN_SESSION, *words]) as process:
        family = [int(process.wait_for(rf"{name} (\d+)")[1]) for name in ("command", "child", "daemon")]
        if killed == "group":
            os.killpg(process.pid, signal.SIGKILL)
        else:
            os.kill(process.pid if killed == "front" else psutil.Process(family[0]).ppid(), signal.SIGKILL)
        with store.lock(NAME.encode()):
            assert killed_of(family) == []


def test_a_command_ends_if_the_store_is_lost() -> None:
    with ServerProcess() as server:
        words = command(server, "--seconds", "5", "--", sys.executable, "-c", FAMILY)
        with Process([*IN_OWN_SESSION, *words]) as process:
            family = [int(process.wait_for(rf"{name} (\d+)")[1]) for name in ("command", "child", "daemon")]
            server.signal(signal.SIGKILL)
            assert process.wait() == 125
            assert killed_of(family) == []


def test_a_lost_lock_ends_a_command_in_a_terminal(server: ServerProcess, store: BlockingClient, tmp_path: Path) -> None:
    words = command(server, "--seconds", "5", "--", sys.executable, "-c", FAMILY)
    with Terminal(words, tmp_path) as terminal:
        family = [int(terminal.wait_for(r"\d+\r").split()[-1]) for _ in range(3)]
        store.delete(NAME.encode())
        assert terminal.process.wait(60) == 125
        assert killed_of(family) == []


def test_a_command_whose_lock_is_lost_ends_even_if_stderr_is_a_closed_pipe(
    server: ServerProcess, store: BlockingClient
) -> None:
    words = command(server, "--seconds", "5", "--", sys.executable, "-c", FAMILY)
    closed = subprocess.Popen(["true"], stdin=subprocess.PIPE)
    assert closed.wait() == 0 and closed.stdin is not None
    with subprocess.Popen(words, cwd=ROOT, stdout=subprocess.PIPE, stderr=closed.stdin, text=True) as process:
        assert process.stdout is not None
        family = [int(process.stdout.readline().split()[1]) for _ in range(3)]
        store.delete(NAME.encode())
        assert process.wait(60) == 125
        assert killed_of(family) == []
    with pytest.raises(BrokenPipeError), closed.stdin:
        closed.stdin.write(b"x")


PROMPT = r"bash-\S+ "


class Shell(Terminal):
    """An interactive shell with job control."""

    def __init__(self, home: Path) -> None:
        super().__init__(["bash", "--norc", "--noprofile", "-i"], home)

    def run(self, *words: str) -> None:
        """Type a command."""
        self.wait_for(PROMPT)
        self.type(f"{shlex.join(words)}\r")

    def status(self) -> int:
        """Return the exit status of the last command."""
        self.wait_for(PROMPT)
        self.type("echo status''=$?\r")
        return int(self.wait_for(r"status=\d+\r").strip().rpartition("=")[2])


def test_a_suspended_command_keeps_its_lock(server: ServerProcess, store: BlockingClient, tmp_path: Path) -> None:
    """A suspended command keeps its lock, and can read from the terminal once it is resumed."""
    with Shell(tmp_path) as shell:
        script = "echo process''=$$; read word; echo got=$word; exit 7"
        shell.run(*command(server, "--seconds", "5", "--", "sh", "-c", script))
        reader = psutil.Process(int(shell.wait_for(r"process=\d+\r").strip().rpartition("=")[2]))
        shell.type("\x1a")
        shell.wait_for("Stopped")
        # The shell waits only for the parent process, and the reader could still consume a character.
        wait_until(lambda: reader.status() == psutil.STATUS_STOPPED)
        assert shell.status() == 128 + signal.SIGTSTP
        with pytest.raises(LockTaken), store.lock(NAME.encode(), wait=8):
            pass
        shell.run("fg")
        shell.wait_for("exit 7")
        shell.type("hello\r")
        shell.wait_for("got=hello\r")
        assert shell.status() == 7


def test_ctrl_z_without_a_shell_changes_nothing(server: ServerProcess, tmp_path: Path) -> None:
    """As with any command started by `ssh -t` or `docker run -it`, no shell could resume it."""
    words = command(server, "--", "sh", "-c", "echo begun; read word; echo got=$word")
    with Terminal(words, tmp_path) as terminal:
        terminal.wait_for("begun")
        terminal.type("\x1ahello\r")
        terminal.wait_for("got=hello")
        assert terminal.process.wait(60) == 0


def test_ctrl_c_ends_a_loop_of_the_shell(server: ServerProcess, tmp_path: Path) -> None:
    """The shell sees that the command was interrupted, just as if it had run the command directly."""
    words = shlex.join(command(server, "--", "sh", "-c", "echo be''gun; exec sleep 60"))
    with Shell(tmp_path) as shell:
        shell.wait_for(PROMPT)
        shell.type(f"for i in 1 2; do {words}; done; echo af''ter\r")
        shell.wait_for("begun\r")
        shell.type("\x03")
        assert shell.status() == 128 + signal.SIGINT
        assert "after" not in shell.shown


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_signals_from_other_processes_reach_a_command_in_a_terminal(
    server: ServerProcess, tmp_path: Path, number: int
) -> None:
    script = f"""
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, {{{number:d}}})
print("begun")
print("got", signal.sigwait({{{number:d}}}))
"""
    with Terminal(command(server, "--", sys.executable, "-c", script), tmp_path) as terminal:
        terminal.wait_for("begun")
        terminal.process.send_signal(number)
        terminal.wait_for(f"got {number:d}")
        assert terminal.process.wait(60) == 0


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_a_signal_cancels_the_wait(server: ServerProcess, store: BlockingClient, tmp_path: Path, number: int) -> None:
    """The command never runs afterwards. The `madkv lock` processes keep the output open until they exit."""
    ran = tmp_path / "ran"
    with store.lock(NAME.encode()), Process([*IN_OWN_SESSION, *command(server, "--", "touch", str(ran))]) as process:
        while not (children := psutil.Process(process.pid).children()):
            assert process.is_running
        process.signal(number)
        assert process.wait() == (128 + number if number == signal.SIGINT else -number)
        psutil.wait_procs(children, 60)
    with store.lock(NAME.encode()):
        assert not ran.exists()


def test_ps_and_proc_both_list_a_process_with_its_parent_and_group() -> None:
    need("ps")
    me = {os.getpid(): (os.getppid(), os.getpgrp())}
    assert me.items() <= _listed_by_ps().items()
    assert me.items() <= _listed_by_linux().items()
