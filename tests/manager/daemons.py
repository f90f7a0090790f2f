"""Starts real managers without servers, and calls them."""

import json
import signal
import subprocess
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from madkv.errors import MadKVError
from madkv.model.addresses import show_address
from madkv.model.settings import Settings
from madkv.status.query import ask
from madkv.system.ports import free_ports
from madkv.trial_cluster.cluster import twistd
from madkv.wire import codec
from madkv.wire.boxes import Box, join_blob
from tests.processes import Process, madkv
from tests.waiting import wait_until
from tools.fixtures.managers import register_fields


class Cluster:
    """Manager processes, each with its own directory, and no servers."""

    def __init__(self, directory: Path, stack: ExitStack, managers: int = 3, rf: int = 3) -> None:
        self.directory = directory
        self._stack = stack
        self.rf = rf
        self.count = managers
        self.settings = Settings(rf, tuple(("127.0.0.1", 3777 + number) for number in range(2 * rf)))
        self.ports = free_ports(2 * managers)
        self.processes: dict[int, Process] = {}

    def start(self, replica: int, *options: str) -> Process:
        words = ["madkv-manager", "--man-port", self.ports[replica], "--server-rf", self.rf]
        words += ["--backer", self.backer(replica), "--servers", ",".join(map(show_address, self.settings.servers))]
        if self.count > 1:
            peers = [f"127.0.0.1:{port}" for number, port in enumerate(self.ports[self.count :]) if number != replica]
            words += ["--replica", replica, "--p2p-port", self.ports[self.count + replica], "--peers", ",".join(peers)]
        process = Process([*twistd(), *map(str, words), *options])
        self.processes[replica] = self._stack.enter_context(process)
        return process

    def start_all(self) -> None:
        for replica in range(self.count):
            self.start(replica)

    def kill(self, replica: int) -> None:
        self.processes[replica].signal(signal.SIGKILL)
        self.processes[replica].wait()

    def backer(self, replica: int) -> Path:
        return self.directory / f"m.{replica}"

    @property
    def managers(self) -> str:
        return ",".join(f"127.0.0.1:{port}" for port in self.ports[: self.count])

    def call(self, replica: int, command: bytes, fields: bytes = b"") -> Box:
        """Send one request to one manager. Raises the response's error, or OSError if there is no response."""
        return ask(f"127.0.0.1:{self.ports[replica]}", command, fields, seconds_max=5)

    def status(self, replica: int) -> dict[str, Any]:
        found = json.loads(join_blob(self.call(replica, codec.STATUS), b"status") or b"")
        assert isinstance(found, dict)
        return found

    def leader(self) -> int:
        """Return the leader, once every running manager has applied BootstrapCluster."""

        def found() -> int | None:
            states = {replica: self.status(replica) for replica, each in self.processes.items() if each.is_running}
            leaders = [replica for replica, status in states.items() if status["role"] == "leader"]
            is_founded = all("epoch" in status for status in states.values())
            return leaders[0] if is_founded and len(leaders) == 1 else None

        return result_of(found)

    def register_all(self) -> None:
        """Register every server."""
        for partition in range(2):
            for replica in range(self.rf):
                fields = register_fields(self.settings, partition, replica)
                result_of(lambda: self.call(self.leader(), codec.REGISTER, fields))  # noqa: B023

    def replace_disk(self, node: str) -> subprocess.CompletedProcess[str]:
        return madkv("replace-disk", node, "--managers", self.managers)


def result_of(found: Callable[[], Any]) -> Any:
    """Poll `found` until it returns a result, retrying transient errors."""
    result = None

    def has_result() -> bool:
        nonlocal result
        result = found()
        return result is not None and result is not False

    wait_until(has_result, ignoring=(OSError, MadKVError))
    return result
