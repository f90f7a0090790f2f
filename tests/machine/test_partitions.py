"""`madkv start --partitions` with real processes: a parent, and a child for each partition."""

import json
import os
import re
import signal
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from madkv import cli
from madkv.client.blocking import BlockingClient
from madkv.errors import Denied, InvalidArgument
from madkv.machine.command_line import request_of
from madkv.machine.options import StartOptions
from madkv.model.addresses import parse_address
from madkv.storage.directory.machine_record import RECORD_FILE
from tests.processes import Process, madkv, madkv_command, madkv_refusal, wait_until_it_survives
from tests.waiting import wait_until
from tools.harness.ports import free_port_range

PAIRS = {b"a": b"1", b"z": b"2"}
"""One pair in each partition of `--splits m`."""


def start(directory: Path, *words: str) -> Process:
    return Process(madkv_command("start", "--dir", directory, *words))


def address_with_room() -> str:
    return f"127.0.0.1:{free_port_range(3)}"


def children_of(parent: Process) -> list[int]:
    """Return the process ids of the children, by partition."""
    listed = subprocess.run(
        ["ps", "-A", "-ww", "-o", "ppid=,pid=,command="], capture_output=True, check=True, text=True
    )
    rows = [row.split(None, 2) for row in listed.stdout.splitlines()]
    return [int(pid) for ppid, pid, _ in sorted(rows, key=lambda row: row[2]) if int(ppid) == parent.pid]


def is_running(pid: int) -> bool:
    state = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, check=False, text=True).stdout
    return state.strip()[:1] not in ("", "Z")


# Other processes send no notification.


def get(url: str) -> str:
    try:
        with urlopen(url) as response:
            return str(response.read().decode())
    except HTTPError as error:
        with error:
            return error.read().decode()


def write(address: str) -> None:
    with BlockingClient(address) as client:
        for key, value in PAIRS.items():
            client.put(key, value)


def read(address: str) -> dict[bytes, bytes | None]:
    with BlockingClient(address) as client:
        return {key: client.get(key) for key in PAIRS}


@pytest.mark.gate
def test_all_processes_exit_together(tmp_path: Path) -> None:
    address = address_with_room()
    port = int(address.rpartition(":")[2])
    with start(tmp_path, address, "--splits", "m") as parent:
        parent.wait_for(f"new cluster .*; serving on {address}, with 2 partitions on ports {port + 1} to {port + 2}")
        write(address)
        children = children_of(parent)
        assert len(children) == 2
        os.kill(children[1], signal.SIGSTOP)  # It cannot notice that its pipe closes.
        parent.signal(signal.SIGKILL)
        try:
            if sys.platform == "linux":
                wait_until(lambda: not is_running(children[1]))
        finally:
            with suppress(ProcessLookupError):
                os.kill(children[1], signal.SIGCONT)
    record = (tmp_path / RECORD_FILE).read_text()
    (tmp_path / RECORD_FILE).unlink()  # The partitions must not be taken for those of a released directory.
    with start(tmp_path) as parent:
        parent.wait_for("serving on")
        assert (tmp_path / RECORD_FILE).read_text() == record
        assert not any(map(is_running, children))
        children = children_of(parent)
        os.kill(children[0], signal.SIGHUP)  # Only the parent acts on it.
        assert read(address) == PAIRS
        os.kill(children[1], signal.SIGKILL)
        assert parent.wait() == 1
        assert parent.output.splitlines()[1:] == ["madkv start: the process of s1.0 was killed by signal 9"]
        assert not is_running(children[0])
    assert "has 2 partitions, which cannot change" in madkv_refusal(1, "start", "--dir", tmp_path, "--partitions", "3")
    assert madkv("check", tmp_path).returncode == 0


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--partitions", "51"], "--partitions: a store has 1 to 50 partitions, not 51"),
        (["--partitions", "3", "--splits", "m"], "--splits: 3 partitions need 2 split keys, not 1"),
        (["--splits", "m,a"], "--splits: split keys must ascend"),
    ],
)
def test_invalid_partitions_are_refused(words: list[str], message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        request_of(StartOptions.of(cli._parser().parse_args(["start", *words])), None)


@pytest.mark.gate
def test_a_busy_port_is_refused_before_anything_is_written(tmp_path: Path) -> None:
    port = free_port_range(3)
    with socket.create_server(("127.0.0.1", port + 2)):
        why = madkv_refusal(1, "start", str(port), "--dir", tmp_path / "new", "--partitions", "2")
    assert f"cannot listen on 127.0.0.1:{port + 2}" in why
    assert not (tmp_path / "new").exists()


@pytest.mark.slow
def test_a_failed_child_process_is_reported_in_a_single_line(tmp_path: Path) -> None:
    with start(tmp_path, address_with_room(), "--partitions", "2", "--prepare") as parent:
        assert parent.wait() == 0
    for node in ("s0.0", "s1.0"):
        (tmp_path / node / "data.mdb").write_bytes(b"")
    with start(tmp_path) as parent:
        assert parent.wait() == 1
        (line,) = parent.output.splitlines()
    assert line.startswith("madkv start: ")
    assert "data.mdb" in line


@pytest.mark.slow
def test_the_status_page_and_certificate_reloads_cover_the_child_processes(tmp_path: Path) -> None:
    address = address_with_room()
    host, port = parse_address(address)
    with start(tmp_path, address, "--partitions", "2", "--secure", "--http", "0") as parent:
        url = parent.wait_for(r"status page at (\S+)")[1]
        assert json.loads(get(f"{url}readyz"))["ok"]
        metrics = ""

        def shows_leader() -> bool:
            nonlocal metrics
            metrics = get(f"{url}metrics")  # Any one scrape may omit a slow child.
            return 'madkv_colocated_raft_is_leader{group="s1"} 1.0' in metrics

        wait_until(shows_leader)
        # The page's last poll may predate the start of a child.
        wait_until(lambda: {"m", "s0", "s1"} <= set(re.findall(r'"(m|s\d)(?:\.0)?"', get(f"{url}cluster.json"))))
        if sys.platform == "linux":
            assert 'madkv_colocated_process_cpu_seconds_total{group="s1"}' in metrics

        context = ssl.create_default_context(cafile=tmp_path / "tls/ca.pem")
        context.load_cert_chain(tmp_path / "tls/client.pem", tmp_path / "tls/client.key")

        def certificates() -> set[bytes | None]:
            found = set()
            for each in range(port, port + 3):
                with context.wrap_socket(socket.create_connection((host, each)), server_hostname=host) as connection:
                    found.add(connection.getpeercert(binary_form=True))
            return found

        before = certificates()
        parent.signal(signal.SIGHUP)
        wait_until(lambda: certificates().isdisjoint(before))

        children = children_of(parent)
        os.kill(children[1], signal.SIGSTOP)
        wait_until(lambda: "s1.0: its process has not responded" in get(f"{url}readyz"))
        assert 'group="s0"' in get(f"{url}metrics")
        assert parent.stop() == 0
        assert not any(map(is_running, children))


@pytest.mark.slow
def test_machines_join_move_and_leave(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The removal replaces the CA, so the last calls succeed only if the children have the new certificates."""
    addresses = [address_with_room() for _ in range(4)]
    with ExitStack() as stack:

        def serve(number: int, *words: str) -> Process:
            machine = stack.enter_context(start(tmp_path / str(number), *words))
            machine.wait_for("serving on .* with 2 partitions")
            return machine

        def invitation(*words: str) -> list[str]:
            return madkv("invite", *words, "--dir", tmp_path / "0").stdout.split()[-4:]

        def act_as(directory: str) -> None:
            monkeypatch.setenv("MADKV_CERTIFICATES", str(tmp_path / directory))

        first = serve(0, addresses[0], "--splits", "m", "--secure")
        act_as("0/tls")
        write(addresses[0])
        joins = invitation()
        with socket.create_server(("127.0.0.1", parse_address(addresses[1])[1] + 2)):
            assert "cannot listen" in madkv_refusal(1, "start", addresses[1], "--dir", tmp_path / "1", *joins)
        assert not (tmp_path / "1").exists()
        serve(1, addresses[1], *joins)
        third = serve(2, addresses[2], *invitation())
        wait_until_it_survives(addresses[0])
        assert third.stop() == 0
        serve(2, addresses[3])
        wait_until_it_survives(addresses[0])
        assert madkv("certificates", *invitation("web", "--write", "z"), "--dir", tmp_path / "web").returncode == 0

        act_as("1/tls")
        children = children_of(first)
        removed = madkv("remove", addresses[0], "--managers", addresses[1])
        assert f"{addresses[0]} is removed; 2 machines are left" in removed.stdout, removed.stderr
        assert first.wait() == 3
        assert first.output.count("madkv start: ") == 1
        assert not any(map(is_running, children))
        assert read(addresses[3]) == PAIRS
        act_as("web")
        with BlockingClient(addresses[1]) as client:
            assert client.get(b"z") == PAIRS[b"z"]
            with pytest.raises(Denied):
                client.get(b"a")
