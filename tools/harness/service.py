"""Starts a service for a tool on free ports, through the same recipes that users run."""

import os
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Sequence
from typing import IO, Self

from madkv.errors import MadKVError
from madkv.system.ports import free_ports

START_SECONDS_MAX = 60.0
STOP_SECONDS_MAX = 10.0
POLL_SECONDS = 0.02
SERVICE_LINES_SHOWN = 15


class ServiceError(MadKVError):
    """The service failed to start, or has exited."""


class Service:
    """The processes of a service. Each is started by its recipe, in its own process group."""

    def __init__(self, just: Sequence[str], recipes: Sequence[Sequence[str]], ports: Sequence[int]) -> None:
        self._commands = [[*just, *recipe] for recipe in recipes]
        self._ports = ports
        self._processes: list[subprocess.Popen[bytes]] = []
        self._output: IO[bytes] = tempfile.TemporaryFile(prefix="madkv-service-")  # noqa: SIM115 - `stop` closes it

    def __enter__(self) -> Self:
        try:
            for command in self._commands:
                self._processes.append(self._spawn(command))
            self._wait_until_listening()
        except OSError as error:
            self.stop()
            raise ServiceError(f"the service cannot be started: {error}") from error
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _spawn(self, command: Sequence[str]) -> subprocess.Popen[bytes]:
        output = self._output
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True)

    def restart(self, number: int) -> None:
        """Wait for a killed process to exit, and start it again."""
        self._processes[number].wait()
        self._processes[number] = self._spawn(self._commands[number])

    def _wait_until_listening(self) -> None:
        deadline = time.monotonic() + START_SECONDS_MAX
        for port in self._ports:
            while not is_listening(port):
                if any(process.poll() is not None for process in self._processes):
                    raise ServiceError(f"the service exited during start-up; output:\n{self.said()}")
                if time.monotonic() > deadline:
                    raise ServiceError(f"nothing is listening on port {port}; service output:\n{self.said()}")
                time.sleep(POLL_SECONDS)

    @classmethod
    def solo(cls, just: str) -> Self:
        """Return a service with one in-memory server on a free port."""
        (port,) = free_ports(1)
        return cls([just], [["p1::server", f"127.0.0.1:{port}"]], [port])

    @property
    def address(self) -> str:
        """The address for clients."""
        return f"127.0.0.1:{self._ports[0]}"

    @property
    def pids(self) -> list[int]:
        """The process ids of the recipes. Their children are the nodes."""
        return [process.pid for process in self._processes]

    def said(self) -> str:
        """Return the last lines of the processes' output."""
        self._output.seek(0)
        lines = self._output.read().decode(errors="backslashreplace").splitlines()
        return "\n".join(f"  {line}" for line in lines[-SERVICE_LINES_SHOWN:])

    def stop(self) -> None:
        """Terminate all processes, and kill those that do not exit in time."""
        deadline = time.monotonic() + STOP_SECONDS_MAX
        for with_signal in (signal.SIGTERM, signal.SIGKILL):
            for process in self._processes:
                # Signal the group even if the recipe has exited, because its children may still be running.
                try:
                    os.killpg(process.pid, with_signal)
                except ProcessLookupError:
                    pass
            for process in self._processes:
                try:
                    process.wait(max(0.1, deadline - time.monotonic()))
                except subprocess.TimeoutExpired:
                    pass
        self._output.close()


def is_listening(port: int) -> bool:
    """Return whether a process on this machine accepts connections on the port."""
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=1.0):
            return True
    except OSError:
        return False
