"""A replica's directory: which node it belongs to, and the lock that keeps other processes out.

    IDENTITY    cluster, node and disk id, as JSON, and the layout: the highest format level of what was written here.
                It is raised before anything of that level is written, so that a version which does not know the level
                refuses the directory
    ADDRESSES   where other nodes were found last, as `madkv.node.address_cache` describes it
    CREATING    exists while a new directory is being filled, with its disk id; if it is left over, that is repeated
    data.mdb    the LMDB environment (lock.mdb next to it is LMDB's own)

A process locks the directory itself while it uses it, since an operator could delete a lock file that looks stale.
A directory that does not fit is refused with one line, before anything is opened or changed.
"""

import fcntl
import json
import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import attrs

from madkv.errors import MadKVError
from madkv.levels import LATEST
from madkv.os_errors import holder_of_lock, reason
from madkv.raft.configuration import DISK_ID_BYTES
from madkv.storage.files import NETWORK_FILE_SYSTEMS, file_system, is_locked, sync

IDENTITY_FILE = "IDENTITY"
ADDRESSES_FILE = "ADDRESSES"
CREATING_FILE = "CREATING"
DATA_FILE = "data.mdb"
READERS_FILE = "lock.mdb"
LOST_AND_FOUND = "lost+found"
"""Made by the file system if the directory is its root, and not a reason to refuse it."""


_log = logging.getLogger(__name__)


class WrongDirectory(MadKVError):
    """This directory cannot be used as asked."""


@attrs.frozen
class Identity:
    """Which node a directory belongs to. `disk` is random and new for each directory that is made."""

    cluster: str
    node: str
    disk: bytes
    layout: int = 1

    def to_json(self) -> str:
        """Return the content of the file."""
        facts = {"layout": self.layout, "cluster": self.cluster, "node": self.node, "disk": self.disk.hex()}
        return json.dumps(facts, indent=2) + "\n"

    @classmethod
    def from_json(cls, text: str) -> "Identity":
        """Return the identity that a file's content describes.

        Raises ValueError if it is malformed, and WrongDirectory if it has an unknown layout.
        """
        try:
            facts = json.loads(text)
            layout = int(facts["layout"])
            if 1 <= layout <= LATEST:
                cluster, node, disk = facts["cluster"], facts["node"], bytes.fromhex(facts["disk"])
                (cluster + node).encode()  # raises UnicodeEncodeError for half a surrogate pair, which cannot be sent
                if len(disk) != DISK_ID_BYTES:
                    raise ValueError("not an identity")
                return cls(cluster, node, disk, layout)
        except (OverflowError, KeyError, TypeError, AttributeError, RecursionError):
            raise ValueError("not an identity") from None
        raise WrongDirectory(f"layout {layout}; this version of MadKV knows layouts up to {LATEST}")


class Directory:
    """A directory that this process has locked, until `close`."""

    def __init__(self, path: Path, cluster: str | None, node: str, new_disk: bytes) -> None:
        """Lock `path`, after making it if it does not exist. Raises WrongDirectory.

        If `cluster` is None, the directory may belong to any; a new one gets its cluster later, by `join`. `new_disk`
        is the disk id for a new directory. It is on disk when this returns, so the node can tell others of it before
        there is anything else in the directory.
        """
        self.path = path
        self.is_new = False
        self.identity: Identity
        try:
            _make_directory(path)
            self._lock = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except OSError as error:
            why = "it is a file" if path.is_file() else reason(error, path)
            raise WrongDirectory(f"cannot use the directory {path}: {why}") from None
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            _refuse_if_open_elsewhere(path)
            self._identify(cluster, node, new_disk)
            if (kind := file_system(path)) in NETWORK_FILE_SYSTEMS:
                _log.warning(
                    "%s is on a network file system (%s): keep a node's data on a disk of its own machine, "
                    "since MadKV cannot fully protect it here",
                    path,
                    kind,
                )
        except BlockingIOError:
            holder = holder_of_lock(self._lock)
            self.close()
            raise WrongDirectory(
                f"the directory {path} is in use by {holder}: this node runs already, or another one "
                "needs a directory of its own"
            ) from None
        except OSError as error:
            self.close()
            raise WrongDirectory(f"cannot use the directory {path}: {reason(error, error.filename or path)}") from None
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Release the lock."""
        os.close(self._lock)

    def join(self, cluster: str) -> None:
        """Give a new directory its cluster. Raises WrongDirectory for one that belongs to another."""
        if self.is_new and not self.identity.cluster:
            self.identity = Identity(cluster, self.identity.node, self.identity.disk)
        self._check(cluster, self.identity.node)

    def made(self) -> None:
        """Note that a new directory is complete and on disk: from now on, a missing file is damage."""
        assert self.identity.cluster
        try:
            write_durably(self.path / IDENTITY_FILE, self.identity.to_json())
            (self.path / CREATING_FILE).unlink()
        except OSError as error:
            raise WrongDirectory(
                f"cannot use the directory {self.path}: {reason(error, error.filename or self.path)}"
            ) from None
        self.is_new = False

    def raise_layout(self, layout: int) -> None:
        """Note on disk that something of this format level is going to be written, unless that is noted already.

        Raises OSError. After a crash, the file has the old text or the new one.
        """
        if layout > self.identity.layout:
            identity = attrs.evolve(self.identity, layout=layout)
            write_durably(self.path / IDENTITY_FILE, identity.to_json())
            self.identity = identity

    def _check(self, cluster: str, node: str) -> None:
        if (self.identity.cluster, self.identity.node) != (cluster, node):
            raise WrongDirectory(
                f"{self.path} belongs to node {self.identity.node} of cluster {self.identity.cluster}, "
                f"not to node {node} of cluster {cluster}; give each node a --backer of its own"
            )

    def _identify(self, cluster: str | None, node: str, new_disk: bytes) -> None:
        names = set(os.listdir(self.path)) - {LOST_AND_FOUND}
        if IDENTITY_FILE in names:
            self.identity = self._read_identity()
            self._check(self.identity.cluster if cluster is None else cluster, node)
            if CREATING_FILE in names:
                (self.path / CREATING_FILE).unlink()
            return
        if names and CREATING_FILE not in names:
            raise WrongDirectory(
                f"{self.path} holds {min(names)} but no {IDENTITY_FILE}: it is not MadKV's, or a part of it is missing"
            )
        # New, or never finished: other nodes know at most its disk id.
        creating = self.path / CREATING_FILE
        creating.touch()
        _sync_directory(self.path)
        for name in names - {CREATING_FILE}:
            (self.path / name).unlink()
        self.is_new = True
        disk = parse_disk_id(creating.read_text(errors="replace"))
        if disk is None:
            disk = new_disk
            _write(creating, f"{disk.hex()}\n")
        self.identity = Identity(cluster or "", node, disk)

    def _read_identity(self) -> Identity:
        path = self.path / IDENTITY_FILE
        try:
            return Identity.from_json(path.read_text())
        except WrongDirectory as error:
            raise WrongDirectory(f"{self.path} has {error}") from None
        except OSError as error:
            raise WrongDirectory(f"{path} cannot be read: {reason(error, path)}") from None
        except ValueError:
            raise WrongDirectory(f"{path} cannot be read: the directory is damaged") from None


@contextmanager
def locked_for_reading(path: Path) -> Iterator[None]:
    """Keep nodes from using `path` meanwhile, without making or changing a file. Several processes may do so at once.

    Raises WrongDirectory if a node uses the directory, or if it cannot be read.
    """
    try:
        lock = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except FileNotFoundError:
        raise WrongDirectory(f"there is no {path}") from None
    except OSError as error:
        raise WrongDirectory(f"cannot read the directory {path}: {reason(error, path)}") from None
    try:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            raise WrongDirectory(f"the directory {path} is in use by another process; stop its node first") from None
        except OSError as error:
            raise WrongDirectory(f"cannot lock the directory {path}: {error.strerror}") from None
        _refuse_if_open_elsewhere(path)
        yield
    finally:
        os.close(lock)


def _refuse_if_open_elsewhere(path: Path) -> None:
    """Raise WrongDirectory if a node on another machine has this directory open.

    A lock on a directory holds on one machine only. A network file system passes on locks on files, such as LMDB's.
    """
    if (kind := file_system(path)) is not None and kind not in NETWORK_FILE_SYSTEMS:
        return
    if is_locked(path / READERS_FILE):
        raise WrongDirectory(f"the directory {path} is in use by another process, maybe on another machine")


def new_disk_id() -> bytes:
    """Return a random disk id."""
    return os.urandom(DISK_ID_BYTES)


def parse_disk_id(text: str) -> bytes | None:
    """Return the disk id from the text of CREATING, or None if it was not written completely."""
    try:
        disk = bytes.fromhex(text)
    except ValueError:
        return None
    return disk if len(disk) == DISK_ID_BYTES and text.endswith("\n") else None


def write_durably(path: Path, text: str) -> None:
    """Write a file that exists completely or not at all, also after a crash."""
    temporary = path.with_suffix(".new")
    _write(temporary, text)
    os.replace(temporary, path)
    _sync_directory(path.parent)


def _write(path: Path, text: str) -> None:
    with open(path, "w") as file:
        file.write(text)
        file.flush()
        sync(file.fileno())


def _make_directory(path: Path) -> None:
    """Make a directory and its parents, and sync each: a crash must not remove a directory with synced files."""
    if not path.is_dir():
        _make_directory(path.parent)
        path.mkdir(exist_ok=True)
        _sync_directory(path.parent)


def _sync_directory(path: Path) -> None:
    directory = os.open(path, os.O_RDONLY)
    try:
        sync(directory)
    finally:
        os.close(directory)
