"""Finding node processes by their command lines."""

import errno
import fcntl
import os
import signal
import subprocess
import sys
from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from madkv.model.topology import Topology
from madkv.storage.directory.directory import Directory, WrongDirectory
from madkv.system import processes
from madkv.system.processes import FoundProcess, find_nodes
from madkv.trial_cluster import cluster, commands
from madkv.trial_cluster.cluster import Cluster
from tests.needs import need_linux
from tests.waiting import wait_until


@pytest.mark.parametrize(
    ("line", "directory"),
    [
        ("python twistd -n madkv-manager --man-port 1 --backer /a/m.0", "/a/m.0"),
        ("python twistd -n madkv-server --partition 0 --backer /my data/s0 --http 1", "/my data/s0"),
        ("python\0twistd\0-n\0madkv-server\0--backer\0/my --data/s0 \0--http\0001", "/my --data/s0 "),
        ("ip netns exec s0 python twistd madkv-server --backer /a/s0 --tls-ca /a/ca.pem --tls-key /k", "/a/s0"),
        ("python twistd -n madkv-server --listen 127.0.0.1:3777", ""),
        ("python\0twistd\0madkv-server\0--backer\0/a/s0\0-n", "/a/s0"),
        ("sh\0-c\0twistd -n madkv-server --backer /a/s0", ""),
        ('sh\0-c\0twistd -n madkv-server --backer /a/s0 "$@"\0name\0/b/c', ""),
        ("tail --backer /a/s0", ""),
        ("", ""),
    ],
)
def test_a_node_is_identified_by_its_directory(line: str, directory: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "_sees", lambda pid, path: True)
    assert processes._directory(os.getpid(), line) == directory


@pytest.fixture
def node(tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    """A process with a node's command line, and a space in its directory name."""
    (tmp_path / "my data").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "my data")
    command = [sys.executable, "-c", "input(0)", "madkv-server", "--backer", tmp_path / "link", "--http", "0"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.read(1)  # the command line is visible only once it is running
        yield process
        process.kill()


@pytest.mark.parametrize("proc", ["/proc", "/nonexistent"], ids=["linux", "ps"])
def test_a_node_is_found_until_it_exits(
    node: subprocess.Popen[bytes], tmp_path: Path, proc: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A zombie counts as exited, although the system still lists it."""
    monkeypatch.setattr(processes, "PROC", Path(proc))
    directory = os.path.realpath(tmp_path / "my data")
    assert find_nodes()[directory] == node.pid
    found = FoundProcess(node.pid, directory)
    assert found.poll() is None
    assert FoundProcess(node.pid, "/another").poll() is not None, "another process has got the number"
    found.send_signal(signal.SIGKILL)
    wait_until(lambda: psutil.Process(node.pid).status() == psutil.STATUS_ZOMBIE)
    assert found.poll() is not None
    assert directory not in find_nodes()
    found.send_signal(signal.SIGKILL)
    node.wait()
    assert found.poll() is not None


def test_the_same_path_in_a_container_is_a_different_directory(
    node: subprocess.Popen[bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A process's root directory is visible under /proc."""
    need_linux("/proc")
    proc = tmp_path / "proc"
    (proc / "self").mkdir(parents=True)
    (proc / "self" / "cmdline").touch()
    (proc / str(node.pid)).mkdir()
    (proc / str(node.pid) / "cmdline").write_bytes(Path(f"/proc/{node.pid}/cmdline").read_bytes())
    monkeypatch.setattr(processes, "PROC", proc)
    root = proc / str(node.pid) / "root"
    root.symlink_to("/")
    assert list(find_nodes().values()) == [node.pid]
    root.unlink()
    (root / str(tmp_path).lstrip("/")).mkdir(parents=True)
    assert find_nodes() == {}


def test_files_stay_while_an_unknown_process_uses_one_of_the_directories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node's command line has a stale path if the root was renamed while it was running."""
    monkeypatch.setattr(cluster, "STOP_SECONDS_MAX", 0.0)
    ended = Cluster(Topology.local(range(1, 3), 1, None), tmp_path / "root")
    manager, server = map(ended.directory, ended.shape.nodes())
    manager.mkdir(parents=True)
    running = Directory(server, None, "s0", bytes(16))
    with pytest.raises(WrongDirectory, match="s0 is in use by another process"):
        ended.remove_files()
    assert manager.exists() and server.exists()
    running.close()
    assert ended.remove_files() == [] and not ended.root.exists()


def test_a_command_that_waited_for_down_still_excludes_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The command was waiting on a lock in the directory that `down` removed."""
    root = tmp_path / "root"
    root.mkdir()
    lock = fcntl.flock

    def busy_once(held: int, how: int) -> None:
        monkeypatch.setattr(fcntl, "flock", lock)
        root.rmdir()
        raise BlockingIOError

    monkeypatch.setattr(fcntl, "flock", busy_once)
    with commands._exclusive(root, create=True):
        other = os.open(root, os.O_RDONLY)
        with pytest.raises(BlockingIOError):
            lock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.close(other)
    assert not root.exists()


def test_a_failed_cluster_creation_leaves_no_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the next `up` would refuse the directory, which would have files but no cluster state."""

    def full(path: Path, text: str) -> None:
        path.touch()
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("madkv.storage.directory.directory._write", full)
    none = dict.fromkeys(("managers", "tls", "http"))
    with pytest.raises(OSError, match="No space left"):
        commands.up(Namespace(root=tmp_path / "root", partitions=1, rf=0, **none))
    assert list(tmp_path.iterdir()) == []
