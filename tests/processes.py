"""Real processes for tests: started on a free port, awaited by their output, and always terminated by pid.

`Process` runs any command, and forks those of MadKV (see `tools.harness.forking`). `ServerProcess` runs
`twistd -n madkv-server`. The `server` fixture in conftest.py shares one across the session, so tests that use it need
their own keys.
"""

import os
import re
import shlex
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import chdir, contextmanager, redirect_stderr, redirect_stdout
from io import StringIO
from pathlib import Path
from typing import IO, Self
from unittest import mock

import psutil

from madkv.cli import main
from madkv.status import query
from madkv.storage.directory.machine_record import served_address
from madkv.system.ports import free_ports
from tests.waiting import wait_until
from tools.harness import forking
from tools.harness.ports import free_port_range

ROOT = Path(__file__).resolve().parents[1]
TWISTD = Path(sys.executable).with_name("twistd")
SAY_SECONDS_MAX = 60.0
STOP_SECONDS_MAX = 60.0
COMMAND_SECONDS_MAX = 120.0
PARTITIONS_MAX = 3
"""The most partitions that a StoreProcess may have."""
QUERY_SECONDS_MAX = 20.0
LOOK_SECONDS = 0.02
"""Poll interval for conditions that have no event to wait on. Leaves CPU time for starting processes."""
RUN_HERE = (
    *("status", "transfer-leader", "replace-disk", "remove", "move", "finish-upgrade"),
    *("invite", "allow", "revoke", "access", "new-ca"),
    *("top", "du", "holder", "compare"),
)
"""Commands that `madkv` runs in the test process, because interpreter start-up would dominate their run time."""


class Process:
    """A process whose output is drained by threads, so that it never blocks on a pipe. Use it as a context manager."""

    def __init__(self, command: Sequence[str | Path], env: Mapping[str, str] | None = None, cwd: Path = ROOT) -> None:
        self.lines: dict[str, list[str]] = {"stdout": [], "stderr": []}
        self._said = threading.Condition()
        self._process = forking.popen(
            command,
            cwd=cwd,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            errors="backslashreplace",
        )
        assert self._process.stdout is not None and self._process.stderr is not None
        streams = {"stdout": self._process.stdout, "stderr": self._process.stderr}
        self._readers = [threading.Thread(target=self._read, args=stream, daemon=True) for stream in streams.items()]
        for reader in self._readers:
            reader.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def _read(self, name: str, stream: IO[str]) -> None:
        for line in stream:
            with self._said:
                self.lines[name].append(line.rstrip("\n"))
                self._said.notify_all()
        stream.close()
        with self._said:
            self._said.notify_all()

    @property
    def pid(self) -> int:
        """The process id."""
        return self._process.pid

    @property
    def is_running(self) -> bool:
        """Whether the process is still running."""
        return self._process.poll() is None

    @property
    def output(self) -> str:
        """All output so far, stdout before stderr."""
        with self._said:
            return "\n".join(self.lines["stdout"] + self.lines["stderr"])

    def wait_for(self, pattern: str, seconds: float = SAY_SECONDS_MAX) -> re.Match[str]:
        """Wait for an output line to match, and return the match. Otherwise raise AssertionError with all output."""
        deadline = time.monotonic() + seconds
        seen = {"stdout": 0, "stderr": 0}
        with self._said:
            while True:
                for name, lines in self.lines.items():
                    for line in lines[seen[name] :]:
                        if match := re.search(pattern, line):
                            return match
                    seen[name] = len(lines)
                seconds_left = deadline - time.monotonic()
                has_ended = not any(reader.is_alive() for reader in self._readers)
                if seconds_left <= 0 or has_ended:
                    raise AssertionError(f"the process did not say {pattern!r}, but:\n{self.output}")
                self._said.wait(min(seconds_left, 1.0))

    def signal(self, number: int) -> None:
        """Send a signal, if the process is still running."""
        self._process.send_signal(number)

    def wait(self, seconds: float = STOP_SECONDS_MAX) -> int:
        """Wait for the process to exit and its output to be drained. Return the exit status."""
        status = self._process.wait(seconds)
        for reader in self._readers:
            reader.join(seconds)
        return status

    def stop(self) -> int:
        """Send SIGTERM, wait, and return the exit status."""
        self._process.terminate()
        return self.wait()

    def end(self) -> None:
        """Terminate the process, killing it if necessary."""
        if self.is_running:
            try:
                self.stop()
            except subprocess.TimeoutExpired:
                self._process.kill()
        self.wait()

    def memory_bytes(self) -> int:
        """The resident set size."""
        return int(psutil.Process(self.pid).memory_info().rss)


class ServerProcess(Process):
    """`twistd -n madkv-server`, listening on `address` (HOST:PORT) once the constructor returns.

    `files` is its open file limit.
    """

    def __init__(
        self,
        *options: str,
        listen: str = "127.0.0.1:0",
        env: Mapping[str, str] | None = None,
        files: int | None = None,
    ) -> None:
        command = server_command("--listen", listen, *options)
        super().__init__(command if files is None else with_files(files, command), env)
        try:
            self.address = self.wait_for(r"serving clients on (\S+:\d+)")[1]
        except BaseException:
            self.end()
            raise
        host, _, port = self.address.rpartition(":")
        self.host, self.port = host.strip("[]"), int(port)


class StoreProcess(Process):
    """`madkv start`, serving once the constructor returns, on a free address or that of its previous start.

    `files` is its open file limit.
    """

    def __init__(self, directory: Path, *words: str, files: int | None = None, address: str = "") -> None:
        # Each partition takes one of the following ports. The options do not say how many a joined store has.
        if not address and not served_address(directory):
            address = f"127.0.0.1:{free_port_range(1 + PARTITIONS_MAX)}"
        command = madkv_command("start", *filter(None, [address]), "--dir", directory, *words)
        super().__init__(command if files is None else with_files(files, command))
        try:
            self.cluster, self.address = self.wait_for(r"cluster (\w+); serving on (\S+)").groups()
        except BaseException:
            self.end()
            raise


def madkv_command(*words: str | Path) -> list[str]:
    """Return a `madkv` command line for this interpreter."""
    return [sys.executable, "-m", "madkv.cli", *map(str, words)]


def madkv(*words: str | Path) -> subprocess.CompletedProcess[str]:
    """Run `madkv` to completion, and return its output and exit status."""
    if words[0] in RUN_HERE:
        return _run_here(list(map(str, words)))
    return forking.run(
        madkv_command(*words), cwd=ROOT, capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX, check=False
    )


def _run_here(words: list[str]) -> subprocess.CompletedProcess[str]:
    before, said, complained = dict(os.environ), StringIO(), StringIO()
    try:
        with chdir(ROOT), redirect_stdout(said), redirect_stderr(complained):
            ended: object = main(words)
    except SystemExit as end:
        ended = end.code
    finally:
        os.environ.clear()
        os.environ.update(before)
    return subprocess.CompletedProcess(words, int(str(ended)), said.getvalue(), complained.getvalue())


@contextmanager
def patient_queries() -> Iterator[None]:
    """Extend the timeout of this process's status queries, so that a busy host does not make a node look silent.

    It covers the RUN_HERE commands. A killed node still fails at once, but a paused one takes the whole timeout.
    """
    with (
        mock.patch.object(query, "QUERY_TIMEOUT_SECONDS", QUERY_SECONDS_MAX),
        mock.patch.object(query.ask, "__defaults__", (b"", None, QUERY_SECONDS_MAX)),
    ):
        yield


def madkv_refusal(status: int, *words: str | Path) -> str:
    """Run a command that must exit with `status` and an empty stdout. Return its last line on stderr."""
    done = madkv(*words)
    assert (done.returncode, done.stdout) == (status, ""), done
    return done.stderr.splitlines()[-1].removeprefix(f"madkv {words[0]}: ")


def status(address: str) -> str:
    """Return the output of `madkv status` for the store at this address."""
    return madkv("status", "--managers", address).stdout


def wait_until_it_survives(address: str, machines: int = 1) -> None:
    """Wait until the store tolerates the loss of any `machines` machines."""

    def survives() -> bool:
        found = status(address)
        return f"survives the loss of {machines} machine" in found and "unwell" not in found

    wait_until(survives, lambda: status(address), poll_seconds=0.3)  # Faster polls would occupy a whole core.


def server_command(*options: str) -> list[str]:
    """Return the command line of a foreground server in memory, for this interpreter."""
    return [sys.executable, str(TWISTD), "-n", "--pidfile=", "madkv-server", "--in-memory", *options]


def with_files(files: int, command: Sequence[str]) -> list[str]:
    """Wrap a command to run with an open file limit."""
    return ["/bin/sh", "-c", f'ulimit -n {files} && exec "$@"', "sh", *command]


def free_address() -> str:
    """Return an unused local address."""
    return f"127.0.0.1:{free_ports(1)[0]}"


def just_script(path: Path, *command: str) -> str:
    """Write a stand-in for `just` that runs `command` with its own arguments appended. Return its path."""
    path.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
    path.chmod(0o700)
    return str(path)


def pytest_command(directory: Path, program: str, *options: str) -> list[str | Path]:
    """Return a command that runs a test file with warnings as errors, from a program that has imported MadKV."""
    (directory / "test_program.py").write_text(program)
    main = "import sys, madkv, pytest; sys.exit(pytest.main())"
    plugin = ["-p", "no:madkv", "-p", "madkv.pytest_plugin"]  # this checkout may have been installed without it
    warnings = ["-W", "error", "-W", "ignore:This process:DeprecationWarning"]  # Python warns about forks
    words = ["-p", "no:cacheprovider", *plugin, *warnings, *options, "--rootdir", directory, directory]
    return [sys.executable, "-c", main, *words]
