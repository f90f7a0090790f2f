"""Errors for full disks, for ports in use, and for files owned by another user, as after starting a daemon as root."""

import errno
import os
import resource
import socket
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from twisted.python.usage import UsageError

from madkv.errors import MadKVError
from madkv.operate.backups.backup_file import BackupWriter
from madkv.runtime.logs import check_log_options
from madkv.storage.directory.directory import CREATING_FILE, DATA_FILE, IDENTITY_FILE, READERS_FILE
from madkv.system.os_errors import UNKNOWN, explain, explain_write, holder_of_port
from madkv.tap.server import Options
from madkv.tls import read_pem
from tests.needs import need, need_linux
from tools.fixtures.stores import opened

USER = 54_321
"""A UID with no passwd entry."""
THEIRS = "Permission denied: {} belongs to root, and this process runs as user 54321"


@contextmanager
def as_another_user() -> Iterator[None]:
    os.seteuid(USER)
    try:
        yield
    finally:
        os.seteuid(0)


@pytest.fixture
def node(tmp_path: Path) -> Path:
    """The directory of a node that has run as root."""
    need("root")
    for each in (tmp_path, *tmp_path.parents):
        if each == Path(tempfile.gettempdir()):
            break
        each.chmod(0o755)
    path = tmp_path / "node"
    opened(str(path)).close()
    path.chmod(0o755)
    return path


def refusal(act: Callable[[], object]) -> str:
    """Return the error message from running `act` as another user."""
    with as_another_user():
        try:
            act()
        except OSError as error:
            return explain(error)
        except (MadKVError, UsageError) as error:
            return str(error)
    raise AssertionError("it was not refused")


def test_errors_name_the_owner_of_a_nodes_files(node: Path) -> None:
    """The error names whichever files still have the wrong owner after the operator has fixed some."""
    (node / IDENTITY_FILE).chmod(0o600)
    assert refusal(lambda: opened(str(node))) == f"{node / IDENTITY_FILE} cannot be read: {THEIRS.format('it')}"
    os.chown(node / IDENTITY_FILE, USER, USER)
    assert refusal(lambda: opened(str(node))) == f"{node / READERS_FILE} cannot be opened: {THEIRS.format('it')}"
    os.chown(node / READERS_FILE, USER, USER)
    assert refusal(lambda: opened(str(node))) == f"{node / DATA_FILE} cannot be opened: {THEIRS.format('it')}"


def test_errors_name_the_owner_of_directories(node: Path) -> None:
    inside = node.parent / "other"
    assert refusal(lambda: opened(str(inside))) == (
        f"cannot use the directory {inside}: {THEIRS.format(inside.parent)}"
    )
    inside.mkdir()
    line = f"cannot use the directory {inside}: {THEIRS.format('it')}"
    assert refusal(lambda: opened(str(inside))) == line.replace(" it ", f" {inside} ")
    inside.chmod(0o700)
    assert refusal(lambda: opened(str(inside))) == line
    assert not (inside / CREATING_FILE).exists()


def test_errors_name_the_owner_of_other_files(node: Path) -> None:
    file = node.parent / "file"
    file.touch(0o600)
    assert refusal(lambda: read_pem("tls-key", str(file))) == f"--tls-key: {file}: {THEIRS.format('it')}"
    options = Options()
    options.parent = {"logfile": str(file)}
    assert refusal(lambda: check_log_options(options)) == (
        f"cannot log to {file}, see twistd's --logfile: {THEIRS.format('it')}"
    )


def test_errors_name_the_owner_of_a_backups_directory(node: Path) -> None:
    need_linux("O_TMPFILE")  # elsewhere, the error begins with the name of the temporary file
    backup = node.parent / "pairs.backup"
    assert refusal(lambda: BackupWriter(backup, force=False)) == f"{node.parent}: {THEIRS.format('it')}"


def test_a_backup_without_space_names_the_file(tmp_path: Path) -> None:
    path = tmp_path / "pairs.backup"
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    with pytest.raises(OSError) as failed, BackupWriter(path, force=False) as writer:
        resource.setrlimit(resource.RLIMIT_FSIZE, (1000, before[1]))
        try:
            writer.begin("c" * 1_000_000, 1, "", "")
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert explain(failed.value) == f"{path}: File too large"
    assert list(tmp_path.iterdir()) == []


def test_the_process_that_listens_on_a_port_is_named() -> None:
    need_linux("the owners of sockets")
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port = listener.getsockname()[1]
        assert holder_of_port(port) == UNKNOWN
        listener.listen()
        assert holder_of_port(port).startswith(f"process {os.getpid()} (")


def test_a_failed_sync_names_the_directory(tmp_path: Path) -> None:
    """The error of `fsync` has no path."""
    assert explain_write(OSError(errno.EIO, "Input/output error"), tmp_path) == f"{tmp_path}: Input/output error"
    assert explain_write(OSError(errno.EIO, "Input/output error", "file"), tmp_path) == "file: Input/output error"
